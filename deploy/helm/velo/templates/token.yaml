{{- range $namespace := prepend .Values.token.namespaces .Release.Namespace | uniq }}
{{- /* `node.joinSecret` may have this name, and Helm refuses to replace a Secret that the user created. */}}
{{- $existing := dict }}
{{- if eq (toString $.Values.node.joinSecret) (printf "%s-token" $.Release.Name) }}
{{- $existing = lookup "v1" "Secret" $namespace $.Values.node.joinSecret }}
{{- end }}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $existing }}
{{- if or (not $existing) (eq $owner $.Release.Name) }}
---
# The authority adds the key `token` at run time, so rendering is deterministic.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $.Release.Name }}-token
  namespace: {{ quote $namespace }}
  labels: {{- include "velo.labels" $ | nindent 4 }}
data:
  address: {{ include "velo.authorityAddress" $ | b64enc }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $.Release.Name }}-authority
  namespace: {{ quote $namespace }}
  labels: {{- include "velo.labels" $ | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: ["{{ $.Release.Name }}-token"], verbs: [get, patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $.Release.Name }}-authority
  namespace: {{ quote $namespace }}
  labels: {{- include "velo.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: "{{ $.Release.Name }}-authority"}
subjects:
  - {kind: ServiceAccount, name: "{{ $.Release.Name }}-authority", namespace: "{{ $.Release.Namespace }}"}
{{- end }}

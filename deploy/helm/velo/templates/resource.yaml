{{- include "velo.normalise" . -}}
{{- if and .Values.teams .Values.contentResource }}
# A template, because Helm neither installs nor updates the folder crds/ in an upgrade.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: contents.k8s.velo
  labels: {{- include "velo.labels" . | nindent 4 }}
  annotations:
    # Deleting it would delete the resources of all teams.
    helm.sh/resource-policy: keep
spec:
  group: k8s.velo
  scope: Namespaced
  names: {kind: Content, singular: content, plural: contents}
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: State, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason'}
        - {name: Ready, type: integer, jsonPath: .status.readyHosts}
        - {name: Hosts, type: integer, jsonPath: .status.desiredHosts}
        - {name: Size, type: string, jsonPath: .status.size}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Version, type: string, jsonPath: .status.version, priority: 1}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].message'}
      schema:
        openAPIV3Schema: {{- .Files.Get "files/content.schema.yaml" | nindent 10 }}
{{- range $role, $verbs := dict "view" "get, list, watch" "edit" "create, update, patch, delete, deletecollection" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "velo.globalName" $ }}-{{ $role }}
  labels: {{- include "velo.labels" $ | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-{{ $role }}: "true"
rules:
  - {apiGroups: [k8s.velo], resources: [contents], verbs: [{{ $verbs }}]}
{{- end }}
{{- $rules := list `{apiGroups: [k8s.velo], resources: [contents], verbs: [list, watch]}` }}
{{- include "velo.role" (dict "root" . "name" "contents" "account" (include "velo.account" .) "rules" $rules) }}
{{- $rules = append $rules `{apiGroups: [k8s.velo], resources: [contents/status], verbs: [patch]}` }}
{{- $rules = append $rules `{apiGroups: [""], resources: [nodes], verbs: [list, watch]}` }}
{{- $rules = append $rules `{apiGroups: [""], resources: [events], verbs: [create]}` }}
{{- include "velo.role" (dict "root" . "name" "controller" "account" (printf "%s-authority" .Release.Name) "rules" $rules) }}
{{- end }}

{{- include "velo.normalise" . -}}
{{- if and .Values.priorityClass (not .Values.node.priorityClassName) }}
# The highest value outside the system's classes, which some clouds allow only in kube-system.
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ include "velo.priorityClass" . }}
  labels: {{- include "velo.labels" . | nindent 4 }}
value: 1000000000
description: A workload must not preempt the pod that serves its volumes.
{{- end }}

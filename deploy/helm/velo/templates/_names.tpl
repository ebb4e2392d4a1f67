{{- define "velo.labels" -}}
app.kubernetes.io/name: velo
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}
{{- define "velo.image" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}
{{- define "velo.restricted" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}
{{- define "velo.ports" -}}
- {name: data, containerPort: {{ .Values.ports.data }}, protocol: TCP}
- {name: gossip, containerPort: {{ .Values.ports.data }}, protocol: UDP}
- {name: packets, containerPort: {{ .Values.ports.udp }}, protocol: UDP}
- {name: metrics, containerPort: {{ .Values.ports.metrics }}, protocol: TCP}
{{- end }}
{{- define "velo.probes" -}}
# The first start after a crash scans the whole store.
startupProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 5
  failureThreshold: 120
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 5
livenessProbe:
  httpGet: {path: /healthz, port: metrics}
  periodSeconds: 10
  failureThreshold: 6
{{- end }}

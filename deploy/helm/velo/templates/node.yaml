apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "velo.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "velo.labels" . | nindent 6 }}
      app.kubernetes.io/component: node
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels: {{- include "velo.labels" . | nindent 8 }}
        app.kubernetes.io/component: node
      annotations:
        checksum/config: {{ include (print $.Template.BasePath "/config.yaml") . | sha256sum }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- if .Values.node.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      terminationGracePeriodSeconds: {{ add .Values.node.drainSeconds 30 }}
      {{- with .Values.node.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.node.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.node.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsUser: {{ .Values.node.user }}
        runAsGroup: {{ .Values.node.user }}
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: folder
          {{- include "velo.image" . | nindent 10 }}
          # Not recursive: the node's user already owns the contents.
          command: [chown, "{{ .Values.node.user }}:{{ .Values.node.user }}", /var/lib/velo{{ range .Values.node.disks }}, {{ quote . }}{{ end }}]
          securityContext:
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/velo}
            {{- range $number, $disk := .Values.node.disks }}
            - {name: disk-{{ $number }}, mountPath: {{ quote $disk }}}
            {{- end }}
        - name: join
          {{- include "velo.image" . | nindent 10 }}
          # Does nothing if this host has joined before.
          args: [cluster, join, "{{ .Release.Name }}-authority.{{ .Release.Namespace }}.svc:{{ .Values.ports.data }}"]
          env:
            - name: VELO_TOKEN
              valueFrom: {secretKeyRef: {name: "{{ .Values.node.joinSecret }}", key: token}}
          securityContext: {{- include "velo.restricted" . | nindent 12 }}
          volumeMounts: &mounts
            - {name: data, mountPath: /var/lib/velo}
            - {name: config, mountPath: /etc/velo}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: velo
          {{- include "velo.image" . | nindent 10 }}
          args: [up]
          env:
            - name: VELO_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- with .Values.node.disks }}
            - {name: VELO_STORE_DIRS, value: {{ join "," . | quote }}}
            {{- end }}
          ports: {{- include "velo.ports" . | nindent 12 }}
          {{- include "velo.probes" . | nindent 10 }}
          lifecycle:
            preStop: {exec: {command: [velo, drain, --timeout, "{{ .Values.node.drainSeconds }}s"]}}
          resources:
            {{- with .Values.node.resources.requests }}
            requests: {{- toYaml . | nindent 14 }}
            {{- end }}
            limits:
              {{- with .Values.node.resources.limits }}
              {{- toYaml . | nindent 14 }}
              {{- end }}
              {{- with .Values.node.hugePages }}
              hugepages-2Mi: {{ . }}
              {{- end }}
          securityContext:
            {{- if .Values.node.rdma }}
            # RDMA opens a host device and locks memory.
            privileged: true
            runAsUser: 0
            {{- else }}
            runAsNonRoot: true
            {{- include "velo.restricted" . | nindent 12 }}
            {{- end }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/velo}
            - {name: config, mountPath: /etc/velo}
            - {name: tmp, mountPath: /tmp}
            {{- range $number, $disk := .Values.node.disks }}
            - {name: disk-{{ $number }}, mountPath: {{ quote $disk }}}
            {{- end }}
            {{- if .Values.node.rdma }}
            - {name: infiniband, mountPath: /dev/infiniband}
            {{- end }}
      volumes:
        - {name: data, hostPath: {path: "{{ .Values.node.hostPath }}", type: DirectoryOrCreate}}
        - {name: config, configMap: {name: "{{ .Release.Name }}"}}
        - {name: tmp, emptyDir: {}}
        {{- range $number, $disk := .Values.node.disks }}
        - {name: disk-{{ $number }}, hostPath: {path: {{ quote $disk }}, type: Directory}}
        {{- end }}
        {{- if .Values.node.rdma }}
        - {name: infiniband, hostPath: {path: /dev/infiniband, type: Directory}}
        {{- end }}

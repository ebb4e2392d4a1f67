{{- if .Values.csi.enabled }}
{{- if not .Values.node.hostNetwork }}
{{- fail "csi.enabled needs node.hostNetwork: the driver asks the node of its host" }}
{{- end }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.velo
  labels: {{- include "velo.labels" . | nindent 4 }}
spec:
  attachRequired: false
  podInfoOnMount: true
  # A volume whose process has ended is mounted again.
  requiresRepublish: true
  fsGroupPolicy: None
  volumeLifecycleModes: [Ephemeral]
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-csi
  labels: {{- include "velo.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "velo.labels" . | nindent 6 }}
      app.kubernetes.io/component: csi
  # The mounts of a host end with this pod: drain the host, then delete the pod.
  updateStrategy:
    type: OnDelete
  template:
    metadata:
      labels: {{- include "velo.labels" . | nindent 8 }}
        app.kubernetes.io/component: csi
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      priorityClassName: system-node-critical
      {{- with .Values.node.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.node.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: csi
          {{- include "velo.image" . | nindent 10 }}
          args:
            - csi
            - --endpoint={{ .Values.csi.kubelet }}/plugins/csi.velo/csi.sock
            - --registry={{ .Values.csi.kubelet }}/plugins_registry
            {{- if .Values.csi.urls }}
            - --urls
            {{- end }}
          env:
            - name: VELO_NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          resources: {{- toYaml .Values.csi.resources | nindent 12 }}
          # Only privileged containers can propagate mounts to other pods.
          securityContext: {privileged: true, runAsUser: 0}
          volumeMounts:
            - {name: kubelet, mountPath: "{{ .Values.csi.kubelet }}", mountPropagation: Bidirectional}
            - {name: data, mountPath: /var/lib/velo}
            - {name: config, mountPath: /etc/velo}
            - {name: fuse, mountPath: /dev/fuse}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: kubelet, hostPath: {path: "{{ .Values.csi.kubelet }}", type: Directory}}
        - {name: data, hostPath: {path: "{{ .Values.node.hostPath }}", type: DirectoryOrCreate}}
        - {name: config, configMap: {name: "{{ .Release.Name }}"}}
        - {name: fuse, hostPath: {path: /dev/fuse, type: CharDevice}}
        - {name: tmp, emptyDir: {}}
{{- end }}

# Serves a model that the host's Velo node fetches. Content that another pod on the host has used is available at once.
# The pod uses the host's network, because the node listens only on loopback. It runs in the group that may use the node.
apiVersion: v1
kind: Pod
metadata:
  name: llama
spec:
  hostNetwork: true
  dnsPolicy: ClusterFirstWithHostNet
  securityContext:
    runAsNonRoot: true
    runAsUser: 7440
    runAsGroup: 7440
    seccompProfile: {type: RuntimeDefault}
  initContainers:
    - name: model
      image: velo:0.15.0
      args: [get, "models/llama-3:prod", /models/llama-3]
      env:
        - {name: VELO_DATA_DIR, value: /var/lib/velo}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: node, mountPath: /var/lib/velo, readOnly: true}
        - {name: models, mountPath: /models}
  containers:
    - name: server
      image: busybox
      command: [sh, -c, "ls -lR /models && sleep infinity"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: models, mountPath: /models, readOnly: true}
  volumes:
    - {name: node, hostPath: {path: /var/lib/velo, type: Directory}}
    - {name: models, emptyDir: {}}

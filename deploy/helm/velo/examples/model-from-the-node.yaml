# Copies a model that the host's Velo node fetches. Content that another pod on the host has used is available at once.
# The pod is in the group that may use the node, with all rights. Its hostPath needs a privileged namespace; copy-model.yaml does not.
apiVersion: v1
kind: Pod
metadata:
  name: llama
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    runAsGroup: 1000
    supplementalGroups: [7440]
    seccompProfile: {type: RuntimeDefault}
  initContainers:
    - name: model
      image: velo:0.18.0
      # After a reboot this runs again. --delete removes the files of the version before.
      args: [get, --delete, "models/llama-3:prod", /models/llama-3]
      env:
        - {name: VELO_DATA_DIR, value: /var/lib/velo}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: node, mountPath: /var/lib/velo, readOnly: true}
        - {name: models, mountPath: /models}
  containers:
    - name: server
      image: busybox:1.37
      command: [sh, -c, "ls -lR /models && sleep infinity"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: models, mountPath: /models, readOnly: true}
  volumes:
    - {name: node, hostPath: {path: /var/lib/velo, type: Directory}}
    - {name: models, emptyDir: {}}

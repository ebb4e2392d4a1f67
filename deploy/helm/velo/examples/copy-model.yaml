# Copies a model with the rights of the pod's service account, for clusters without the CSI driver.
# The pod's namespace needs the right to read the name, as in `teams: {default: {read: [models]}}`.
apiVersion: v1
kind: Pod
metadata:
  name: copied-llama
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    seccompProfile: {type: RuntimeDefault}
  initContainers:
    - name: model
      image: velo:0.18.0
      # After a reboot this runs again. --delete removes the files of the version before.
      args: [get, --delete, "models/llama-3:prod", /models/llama-3]
      envFrom:
        - configMapRef: {name: velo-client}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: velo, mountPath: /var/run/velo}
        - {name: models, mountPath: /models}
  containers:
    - name: server
      image: busybox:1.37
      command: [sh, -c, "ls -lR /models && sleep infinity"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: models, mountPath: /models, readOnly: true}
  volumes:
    - {name: models, emptyDir: {}}
    - name: velo
      projected:
        sources:
          - serviceAccountToken: {audience: velo, path: token}
          - configMap: {name: velo-client, items: [{key: ca.crt, path: ca.crt}]}

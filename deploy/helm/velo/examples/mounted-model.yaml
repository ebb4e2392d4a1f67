# Mounts a model, which can be read before it has arrived on the host. Needs the chart's `csi.enabled`.
# The pod's namespace needs the right to read the name, as in `teams: {default: {read: [models]}}`.
apiVersion: v1
kind: Pod
metadata:
  name: mounted-llama
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 1000
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: server
      image: busybox:1.37
      command: [sh, -c, "ls -lR /models && sleep infinity"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: model, mountPath: /models/llama-3}
  volumes:
    - name: model
      csi:
        driver: csi.velo
        readOnly: true
        volumeAttributes: {content: "models/llama-3:prod"}

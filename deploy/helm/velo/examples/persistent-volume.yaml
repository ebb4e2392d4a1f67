# A model as a claim, for charts and operators that accept no inline volume. Kubernetes requires the sizes, and Velo ignores them.
# The pod's namespace needs the right to read the name, as in `teams: {default: {read: [models]}}`.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: llama-3
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadOnlyMany]
  storageClassName: ""
  csi:
    driver: pv.csi.velo
    volumeHandle: llama-3
    readOnly: true
    volumeAttributes: {content: "models/llama-3:prod"}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: llama-3
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: ""
  volumeName: llama-3
  resources: {requests: {storage: 1Gi}}

# A pod with a node of its own, for clusters without the DaemonSet's host folders. It joins, runs beside the application for as
# long as that runs (sidecar containers need Kubernetes 1.29), and serves its content to other nodes.
# Its namespace must be Velo's, or be listed in the chart's `token.namespaces`.
# Such a node is a member, with all rights on all content. In a cluster that teams share, use copy-model.yaml.
apiVersion: v1
kind: Pod
metadata:
  name: llama-with-velo
spec:
  securityContext:
    runAsNonRoot: true
    runAsUser: 7440
    runAsGroup: 7440
    fsGroup: 7440
    seccompProfile: {type: RuntimeDefault}
  initContainers:
    - name: join
      image: velo:0.18.0
      # Status 4 means that the authority does not answer, as during its restart.
      command: [sh, -c, 'until velo cluster join "$AUTHORITY"; do [ $? = 4 ] || exit 1; sleep 2; done']
      env:
        - name: VELO_TOKEN
          valueFrom: {secretKeyRef: {name: velo-token, key: token}}
        - name: AUTHORITY
          valueFrom: {secretKeyRef: {name: velo-token, key: address}}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: velo, mountPath: /var/lib/velo}
    - name: velo
      image: velo:0.18.0
      restartPolicy: Always
      args: [up, --set, node.ephemeral=true]
      startupProbe:
        exec: {command: [velo, status]}
        failureThreshold: 60
        periodSeconds: 2
      resources:
        requests: {cpu: 500m, memory: 768Mi}
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: velo, mountPath: /var/lib/velo}
        # The node writes and serves the model here. Otherwise it would keep a second copy.
        - {name: models, mountPath: /models}
    - name: model
      image: velo:0.18.0
      # After a reboot this runs again. --delete removes the files of the version before.
      args: [get, --delete, "models/llama-3:prod", /models/llama-3]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: velo, mountPath: /var/lib/velo}
        - {name: models, mountPath: /models}
  containers:
    - name: server
      image: busybox:1.37
      command: [sh, -c, "ls -lR /models && sleep infinity"]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts:
        - {name: models, mountPath: /models, readOnly: true}
  volumes:
    - {name: velo, emptyDir: {}}
    - {name: models, emptyDir: {}}

# Publishes the output of a Job as NAMESPACE/tuned, with the rights of its service account. The namespace must be in the
# chart's `teams`. The Job completes when a permanent host has the files.
apiVersion: batch/v1
kind: Job
metadata:
  name: tune
spec:
  template:
    spec:
      restartPolicy: OnFailure
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: train
          image: busybox:1.37
          command: [sh, -c, "head -c 3000000 /dev/urandom > /output/weights"]
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: output, mountPath: /output}
      containers:
        - name: publish
          image: velo:0.18.0
          args: [put, /output, --name, "$(NAMESPACE)/tuned"]
          envFrom:
            - configMapRef: {name: velo-client}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: velo, mountPath: /var/run/velo}
            - {name: output, mountPath: /output}
      volumes:
        - {name: output, emptyDir: {}}
        - name: velo
          projected:
            sources:
              - serviceAccountToken: {audience: velo, path: token}
              - configMap: {name: velo-client, items: [{key: ca.crt, path: ca.crt}]}

# Declares a gated model for the hosts with GPUs, and serves it with vLLM. docs/guides/kubernetes.md has the steps.
apiVersion: k8s.velo/v1alpha1
kind: Content
metadata:
  name: llama
spec:
  source: hf://meta-llama/Llama-3.2-1B-Instruct
  exclude: [original/]
  secretName: hugging-face
  nodeSelector: {nvidia.com/gpu.present: "true"}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-llama
spec:
  replicas: 1
  selector:
    matchLabels: {app: vllm-llama}
  template:
    metadata:
      labels: {app: vllm-llama}
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        seccompProfile: {type: RuntimeDefault}
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists}
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions:
                  # Replace `default` with the namespace of the Content.
                  - {key: default.content.velo/llama, operator: In, values: [ready]}
      containers:
        - name: vllm
          image: vllm/vllm-openai:v0.8.2
          args: [--model, /models/llama-3, --served-model-name, llama-3, --port, "8000"]
          # The image has no account for this user.
          env:
            - {name: HOME, value: /tmp}
            - {name: USER, value: vllm}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          ports:
            - {name: http, containerPort: 8000}
          resources:
            limits: {nvidia.com/gpu: "1"}
          # Loading a large model takes minutes.
          startupProbe:
            httpGet: {path: /v1/models, port: http}
            periodSeconds: 10
            failureThreshold: 180
          readinessProbe:
            httpGet: {path: /health, port: http}
          volumeMounts:
            - {name: model, mountPath: /models/llama-3, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: model
          csi:
            driver: csi.velo
            readOnly: true
            volumeAttributes: {resource: llama}
        # For the processes of tensor parallelism.
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}}
---
apiVersion: v1
kind: Service
metadata:
  name: vllm-llama
spec:
  selector: {app: vllm-llama}
  ports:
    - {name: http, port: 80, targetPort: http}

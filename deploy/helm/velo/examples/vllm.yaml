# vLLM serves a model that the Velo node of its host has fetched. A second pod on the host, or a restarted one, finds the model in the store of the
# node. The hosts need GPUs, and the chart must be installed. First run `velo put ./llama-3 --name models/llama-3:prod` on any node, or name a URL
# such as hf://ORG/MODEL in place of the name.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-llama
spec:
  replicas: 2
  selector:
    matchLabels: {app: vllm-llama}
  template:
    metadata:
      labels: {app: vllm-llama}
    spec:
      # The node listens on the loopback interface of its host. Two of these pods on one host would need the same port.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - labelSelector:
                matchLabels: {app: vllm-llama}
              topologyKey: kubernetes.io/hostname
      initContainers:
        - name: model
          image: velo:0.15.0
          args: [get, --wait, 1h, "models/llama-3:prod", /models/llama-3]
          env:
            - {name: VELO_DATA_DIR, value: /var/lib/velo}
          # The user and group that may use the node.
          securityContext:
            runAsNonRoot: true
            runAsUser: 7440
            runAsGroup: 7440
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: node, mountPath: /var/lib/velo, readOnly: true}
            - {name: models, mountPath: /models}
      containers:
        - name: vllm
          image: vllm/vllm-openai:v0.8.2
          args: [--model, /models/llama-3, --served-model-name, llama-3, --port, "8000"]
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
            - {name: models, mountPath: /models, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - {name: node, hostPath: {path: /var/lib/velo, type: Directory}}
        - {name: models, emptyDir: {}}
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

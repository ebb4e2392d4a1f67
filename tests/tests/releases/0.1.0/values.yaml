# Values of the chart. Every one here is the default.

image:
  # What `deploy/container/Containerfile` builds, pushed to your own registry: none is published.
  repository: velo
  # Empty: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The one pod that begins the cluster and keeps its authority, on a volume of its own. It serves content like any other node.
authority:
  storage: 20Gi
  # Empty: the cluster's default class.
  storageClass: ""
  resources: {}

# A node on every host.
node:
  # Whether the nodes use the host's network: faster, and needed for RDMA and AF_XDP. The ports of `config` must be free there.
  hostNetwork: true
  # Where content lies on the host. Other pods mount it read-only to talk to the node (see examples/).
  hostPath: /var/lib/velo
  # The Secret with the key `token`: what `velo cluster token` printed.
  joinSecret: velo-join
  # Who velo runs as. The folder on the host is given to this user by an init container, which alone is root.
  user: 7440
  # 2 MiB huge pages for the buffers, such as 1Gi, where the hosts have them reserved. Empty: ordinary pages.
  hugePages: ""
  resources:
    requests: {cpu: "1", memory: 1Gi}
    limits: {memory: 2Gi}
  # InfiniBand or RoCE: mounts /dev/infiniband, which needs a privileged container, and sets `fabric.rdma.trusted`, by which you
  # declare that network trusted.
  rdma: false
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  # How long a node may go on giving what others read from it before it stops.
  drainSeconds: 60

# More of velo.toml, for all nodes: whole sections, other than [node], [net], [http] and [fabric.rdma].
config: ""

# `net.trusted`: content travels in the clear between the nodes.
trustedNetwork: false

ports:
  data: 7440
  # For probes and people on the host.
  http: 7441
  # For packets, from here up: one port for each worker.
  udp: 7442
  # For Prometheus: numbers only, without a token.
  metrics: 7439

# A ServiceMonitor for the Prometheus operator; needs its CRDs.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}

# Lets nothing but Velo's own ports in. It has no effect on pods in the host's network: guard those ports on the hosts.
networkPolicy:
  enabled: true
  # Who may read the metrics, as peers of a NetworkPolicy. Empty: everybody in the cluster.
  metricsFrom: []

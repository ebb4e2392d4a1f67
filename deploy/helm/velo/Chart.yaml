apiVersion: v2
name: velo
description: Moves large immutable content between the nodes of a cluster, and checks every byte
type: application
version: 0.18.0
appVersion: 0.18.0
kubeVersion: ">=1.27.0-0"

apiVersion: v2
name: raftlog
description: A Kafka cluster of raftlog nodes, with TLS, a login and metrics
type: application
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.25.0-0"

apiVersion: v2
name: migd
description: Live-migrates pods, with their IP addresses and connections, when their nodes are drained
type: application
version: 0.6.0
appVersion: 0.6.0
kubeVersion: ">=1.30.0-0"

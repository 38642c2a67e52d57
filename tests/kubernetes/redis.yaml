apiVersion: apps/v1
kind: Deployment
metadata: {name: redis}
spec:
  selector: {matchLabels: {app: redis}}
  template:
    metadata: {labels: {app: redis}}
    spec:
      runtimeClassName: migd
      # A drain would otherwise wait until the pod has had time to reload its token.
      automountServiceAccountToken: false
      containers:
        - name: redis
          image: localhost/redis:1
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1}
---
apiVersion: v1
kind: Service
metadata: {name: redis}
spec:
  type: NodePort
  selector: {app: redis}
  ports: [{port: 6379, nodePort: 30379}]

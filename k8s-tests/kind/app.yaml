# Envoy's backend: nginx's status port, which has no limit of its own.
apiVersion: v1
kind: Service
metadata: {name: app, namespace: gabion}
spec:
  selector: {app.kubernetes.io/name: nginx}
  ports: [{name: http, port: 80, targetPort: status, protocol: TCP}]

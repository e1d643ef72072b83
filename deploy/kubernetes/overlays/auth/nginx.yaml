apiVersion: apps/v1
kind: Deployment
metadata:
  name: nginx
spec:
  template:
    spec:
      containers:
        - name: nginx
          volumeMounts:
            - {name: nginx-keys, mountPath: /etc/gabion-nginx, readOnly: true}
      volumes:
        - name: keys
          secret: {secretName: gabion-gossip, optional: false, defaultMode: 0440}
        - name: nginx-keys
          configMap: {name: nginx-keys}

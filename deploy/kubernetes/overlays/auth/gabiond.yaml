apiVersion: apps/v1
kind: Deployment
metadata:
  name: gabion
spec:
  template:
    spec:
      containers:
        - name: gabiond
          env:
            # A variable is a setting (docs/reference/configuration.md), so gabiond.yaml stays as it
            # is.
            - {name: GABION_GOSSIP_AUTH_KEY_FILE, value: /etc/gabion-keys/gossip.keys}
            - {name: GABION_GOSSIP_KEY_SECRET_FILE, value: /etc/gabion-keys/counters.secret}
          volumeMounts:
            - {name: keys, mountPath: /etc/gabion-keys, readOnly: true}
      volumes:
        - name: keys
          secret: {secretName: gabion-gossip, defaultMode: 0440}

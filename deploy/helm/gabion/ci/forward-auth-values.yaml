# Forward auth through its value, and JSON through the settings, before there are any rules.
forwardAuth: {enabled: true, trustedProxies: [10.42.0.0/16]}
settings:
  forward_auth: {reject_status: 503}
  json_bind: "*:8080"
networkPolicy: {clients: [{podSelector: {}}]}

http:
  routers:
    app:
      entryPoints: [web]
      rule: PathPrefix(`/`)
      middlewares: [gabion]
      service: app
    gabion:
      entryPoints: [gabion]
      rule: PathPrefix(`/`)
      middlewares: [fail-open, gabion-timeout]
      service: relay

  middlewares:
    gabion:
      chain: {middlewares: [gabion-clean, gabion-ask]}
    # A trusted load balancer passes these on from its clients, who could skip a rule with them.
    # Once they are removed, forwardAuth takes them from the request itself.
    gabion-clean:
      headers:
        customRequestHeaders: {X-Forwarded-Host: "", X-Forwarded-Method: "", X-Forwarded-Uri: ""}
    gabion-ask:
      forwardAuth:
        address: http://127.0.0.1:8083/
        # Keeps a trusted load balancer's X-Forwarded-For. It is only safe after gabion-clean.
        trustForwardHeader: true
        # The headers in gabiond's forward_auth.headers. An empty list would send all.
        authRequestHeaders: [X-User]
        maxResponseBodySize: 65536
    # The same as responseHeaderTimeout, so that gabiond denies a queued request in time.
    gabion-timeout:
      headers:
        customRequestHeaders: {Gabion-Timeout-Ms: "1000"}
    # Admits the request if there is no verdict.
    fail-open:
      errors:
        status: ["403", "422", "500", "502", "504"]
        statusRewrites: {"403-504": 200}
        service: ping@internal

  services:
    app:
      loadBalancer:
        servers: [{url: "http://127.0.0.1:3000"}]
    # Without the fallback, Traefik would answer 503 when no member is healthy.
    relay:
      failover: {service: gabiond, fallback: ping@internal}
    gabiond:
      loadBalancer:
        healthCheck: {path: /healthcheck, interval: 1s}
        serversTransport: gabiond
        servers: [{url: "http://127.0.0.1:8082"}]

  serversTransports:
    gabiond:
      forwardingTimeouts: {dialTimeout: 1s, responseHeaderTimeout: 1s}

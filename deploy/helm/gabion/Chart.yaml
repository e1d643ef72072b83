apiVersion: v2
name: gabion
description: gabiond, a distributed rate limiter for Envoy and nginx. No Redis, no coordinator.
type: application
# Both are the version in the root Cargo.toml; deploy/check checks it.
version: 0.5.0
appVersion: 0.5.0
# preStop.sleep, which an image without a shell needs, is there from 1.30 on.
kubeVersion: ">=1.30.0-0"
keywords: [rate-limit, envoy, nginx, gossip]

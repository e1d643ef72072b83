envoy_bind: 127.0.0.1:8081
rules_file: login.yaml

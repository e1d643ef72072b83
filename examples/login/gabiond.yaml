envoy_bind: 127.0.0.1:8081
admin_bind: 127.0.0.1:9090
rules_file: login.yaml

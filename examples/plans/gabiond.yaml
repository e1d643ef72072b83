envoy_bind: off
json_bind: 127.0.0.1:8080
admin_bind: 127.0.0.1:9090
rules_file: policy.yaml

envoy_bind: 127.0.0.1:0
admin_bind: 127.0.0.1:0
json_bind: 127.0.0.1:0
admin_token_file: admin.token
storage: {table_bytes: 2m, state_file: state}
limits:
- {name: fixed, domain: d, descriptors: [{key: fixed}], rate: 100r/d, pace: exact}
- {name: sliding, domain: d, descriptors: [{key: sliding}], rate: 100r/d, bucket: 6h, pace: exact}

envoy_bind: 127.0.0.1:0
admin_bind: 127.0.0.1:0
json_bind: 127.0.0.1:0
admin_token_file: admin.token
storage: {table_bytes: 2m, state_file: state}
limits:
- {name: quota, domain: d, descriptors: [{key: quota}], rate: 1000r/d}
- {name: guarded, domain: d, descriptors: [{key: guarded}], rate: 1r/m, ban: 1d}

envoy_bind: 127.0.0.1:0
admin_bind: 127.0.0.1:0
json_bind: 127.0.0.1:0
admin_token_file: admin.token
storage: {table_bytes: 2m, state_file: state}
gossip:
  bind: 127.0.0.1:0
  cluster_id: stored
flags: {declared: {default: 50%}, chosen: {default: off}}
limits:
- {name: fixed, domain: d, descriptors: [{key: fixed}], rate: 100r/d}
- {name: sliding, domain: d, descriptors: [{key: sliding}], rate: 100r/d, bucket: 6h}
- {name: bucket, domain: d, descriptors: [{key: bucket}], rate: 1r/d, burst: 100}
- {name: cleared, domain: d, descriptors: [{key: cleared}], rate: 100r/d}
- {name: declared, domain: d, descriptors: [{key: declared}], rate: 100r/d, if_flag: declared}
- {name: chosen, domain: d, descriptors: [{key: chosen}], rate: 100r/d, if_flag: chosen}
- {name: monthly, domain: d, descriptors: [{key: monthly}], rate: 100r/mo, window: calendar_month}
- {name: guarded, domain: d, descriptors: [{key: guarded}], rate: 1r/m, ban: 1d}
- {name: large, domain: d, descriptors: [{key: large}], rate: 10000000000r/d}
- {name: parallel, domain: d, descriptors: [{key: parallel}], concurrency: 1, expiry: 1h}
- {name: tokens, domain: d, descriptors: [{key: tokens}], rate: 10000r/d, reserve: true, expiry: 1h}

envoy_bind: 127.0.0.1:0
admin_bind: 127.0.0.1:0
json_bind: 127.0.0.1:0
admin_token_file: admin.token
storage: {table_bytes: 2m}
attributes:
  plan: {lookup: {from: user, url: 'http://127.0.0.1:35587/plans.txt', token_file: source.token}}
limits:
- {name: calls, domain: d, match: request, descriptors: [{key: user}], rate: 10r/mo,
   window: calendar_month, tiers: {by: plan, rates: {pro: 1000r/mo}}}

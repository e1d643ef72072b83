attributes:
  plan:
    lookup:
      from: customer
      key_column: customer
      column: plan
      url: http://127.0.0.1:8000/plans
      every: 2s
      token_file: billing.token
limits:
- name: calls
  by: customer
  rate: 3r/d
  tiers: {by: plan, rates: {free: 3r/d, pro: 1000r/d, staff: unlimited, suspended: 0}}
  limit_from: plan

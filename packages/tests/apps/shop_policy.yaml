# The policy of the shop_* applications. The buckets refill too slowly for a test to notice.
limits:
- {name: quota, by: customer, rate: 1r/d, burst: 6}
- name: by-route
  by: [user, route]
  only_if: [{path: "/items/*"}]
  rate: 1r/d
  burst: 2
  raw_body: '{"error": "slow down"}'
  raw_body_type: application/json
- {name: spent, by: user, only_if: [{path: /items/402}], mode: deny, status: 402}
- {name: unusual, by: user, only_if: [{path: /items/499}], mode: deny, status: 499}

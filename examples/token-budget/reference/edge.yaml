# The same budget in the format of envoyproxy/ratelimit:
#
#   gabiond --reference examples/token-budget/reference

domain: edge
descriptors:
  - key: token_user
    rate_limit: {unit: day, requests_per_unit: 1000}

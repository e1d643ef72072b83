# Each user's plan comes from plans.txt. Users who are not listed get the rules' own limits.
attributes:
  plan: {lookup: {from: user, file: plans.txt}}
limits:
- name: parallel
  domain: llm
  by: user
  concurrency: 2
  tiers: {by: plan, rates: {pro: 8}}
  queue: {size: 20, timeout: 30s}
  pace: exact
  raw_body_type: application/json
  raw_body: '{"type": "error", "error": {"type": "rate_limit_error", "message":
    "Too many of your requests are running or waiting. Send fewer at a time."}}'
# A request reserves the most that it can cost, and pays that unless the provider reports its usage.
# Error statuses are free, but for 524: the gateway gave up on an answer that may still be billed.
- name: input_tokens
  domain: llm
  by: user
  rate: 100000r/d
  tiers: {by: plan, rates: {pro: 10000000r/d}}
  estimate: max_input
  cost: input
  charge: {after: response, status: [2xx, 524]}
  pace: exact
  # A request waits if only the estimates of running requests keep it from fitting.
  queue: {size: 20, timeout: 30s}
  # Otherwise the providers' SDKs sleep until the Retry-After, which is midnight.
  raw_headers: {x-should-retry: "false"}
  raw_body_type: application/json
  raw_body: '{"type": "error", "error": {"type": "rate_limit_error", "message":
    "This request could exceed your daily input tokens. Shorten it: it needs room for a token per
    byte, and for a whole context if it has a file, a reasoning item or an earlier response."}}'
- name: output_tokens
  domain: llm
  by: user
  rate: 20000r/d
  tiers: {by: plan, rates: {pro: 500000r/d}}
  estimate: max_output
  cost: output
  charge: {after: response, status: [2xx, 524]}
  pace: exact
  queue: {size: 20, timeout: 30s}
  raw_headers: {x-should-retry: "false"}
  raw_body_type: application/json
  raw_body: '{"type": "error", "error": {"type": "rate_limit_error", "message":
    "This request could exceed your daily output tokens. Set a lower limit, such as max_tokens."}}'
# The provider's own quota. While it is short, the users who wait take turns, by their costs.
# The estimates are likely costs, since a few worst cases would fill the quota and hold up everyone.
- name: provider_tokens
  domain: llm
  by: provider
  rate: 2000000r/m
  burst: 2000000
  estimate: likely_total
  cost: {input: 1, output: 1}
  charge: {after: response, status: [2xx, 524]}
  queue: {size: 200, timeout: 30s, fair_by: user}
  raw_body_type: application/json
  raw_body: '{"type": "error", "error": {"type": "rate_limit_error", "message":
    "The tokens per minute that all users share have run out. Try again shortly."}}'

# Each user's plan comes from plans.txt. Users who are not listed get the rules' own limits.
attributes:
  plan: {lookup: {from: user, file: plans.txt}}
limits:
- name: parallel
  domain: llm
  match: request
  descriptors: [{key: user}]
  concurrency: 2
  tiers: {by: plan, rates: {pro: 8}}
  queue: {size: 20, timeout: 30s}
  pace: exact
# A request reserves the most that it can cost, and pays that unless the provider reports its usage.
# Errors are free, except 524: the gateway stopped waiting for an answer that may still be billed.
- name: input_tokens
  domain: llm
  match: request
  descriptors: [{key: user}]
  rate: 100000r/d
  tiers: {by: plan, rates: {pro: 10000000r/d}}
  estimate: max_input
  cost: input
  charge: {after: response, status: [2xx, 524]}
  pace: exact
- name: output_tokens
  domain: llm
  match: request
  descriptors: [{key: user}]
  rate: 20000r/d
  tiers: {by: plan, rates: {pro: 500000r/d}}
  estimate: max_output
  cost: output
  charge: {after: response, status: [2xx, 524]}
  pace: exact
# The provider's own quota. While it is short, the users who wait get equal shares of it.
- name: provider_tokens
  domain: llm
  match: request
  descriptors: [{key: provider}]
  rate: 2000000r/m
  burst: 2000000
  estimate: {max_input: 1, max_output: 1}
  cost: {input: 1, output: 1}
  charge: {after: response, status: [2xx, 524]}
  queue: {size: 200, timeout: 30s, fair_by: user}

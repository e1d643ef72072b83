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
- name: input_tokens
  domain: llm
  match: request
  descriptors: [{key: user}]
  rate: 20000r/d
  tiers: {by: plan, rates: {pro: 2000000r/d}}
  reserve: true
  pace: exact
- name: output_tokens
  domain: llm
  match: request
  descriptors: [{key: user}]
  rate: 5000r/d
  tiers: {by: plan, rates: {pro: 500000r/d}}
  reserve: true
  pace: exact

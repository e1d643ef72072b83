# The rules of the packages' tests. The buckets refill too slowly for a test to notice.
envoy_bind: off
drain_timeout: 0s
response_headers: always
# A busy machine must not make an exact rule give up on its peer. A request that finds no free slot
# also waits this long for a release.
exact_timeout_min: 2m
limits:
- {name: per-user, domain: api, descriptors: [{key: user}], rate: 1r/d, burst: 6, pace: exact}
- {name: per-address, domain: api, descriptors: [{key: address}], rate: 1r/d, burst: 9, pace: exact}
- {name: parallel, domain: api, descriptors: [{key: job}], concurrency: 1}
- {name: tokens, domain: api, descriptors: [{key: model}], rate: 1r/d, burst: 100, reserve: true}
- {name: trial, domain: api, descriptors: [{key: trial}], rate: 1r/d, mode: dry_run}
- {name: roomy, domain: api, descriptors: [{key: bench}], rate: 100000000r/h}
- {name: spaced, by: spaced, rate: 20r/s, burst: 1}
- {name: paced, by: paced, rate: 6r/h, burst: 1, queue: {size: 10, timeout: 1h}}
- name: queued
  domain: api
  descriptors: [{key: vendor}]
  concurrency: 1
  queue: {size: 200, timeout: 2m}
# gabiond skips such a rule for an empty value as well as for null.
- {name: tenants, domain: attributes, match: request, descriptors: [{key: tenant}], rate: 1r/d, burst: 6}
- name: failed-logins
  domain: logins
  match: request
  descriptors: [{key: user}]
  rate: 1r/d
  burst: 2
  charge: {after: response, status: [401]}
- name: spend
  domain: priced
  match: request
  descriptors: [{key: user}]
  rate: 1r/d
  burst: 100
  estimate: 10
  cost: {output_tokens: 3}

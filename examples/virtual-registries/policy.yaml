# The one policy of this example: nginx and gabiond both read this file.
#
# General throttles protect an API. Package managers resolve hundreds of files a build, so a handful
# of parallel jobs of one user runs into them. One flag moves package requests from the general
# throttle and the plan caps to a limit of their own, for each address and group.

attributes:
  # Whose X-Forwarded-For is believed: the proxies in front of this one.
  client_ip:
    client_address:
      peer: peer
      forwarded: forwarded
      trusted_proxies: [127.0.0.1, "::1"]
  # /api/v4/virtual_registries/packages/maven/42/com/example/...: 42
  registry_id:
    capture:
      from: path
      pattern: "/api/v4/virtual_registries/packages/*/{}/*"
  # Whose registry that is. An id that is not listed has no group.
  group:
    lookup:
      from: registry_id
      file: groups.txt

flags:
  # Everything below that hangs on this flag changes together for a request. A percentage is one of
  # addresses: all requests of an address are on the same side.
  virtual_registries_skip_authenticated_throttles: {default: off, by: client_ip}

limits:
# Flag on: package requests skip the general throttle and the plan caps, and nothing else. What is
# not named here, such as the protected paths, counts them still.
- name: skip_for_package_paths
  domain: edge
  match: request
  if_flag: virtual_registries_skip_authenticated_throttles
  only_if:
  - path: "/api/v4/virtual_registries/packages/*"
  descriptors: []
  mode: unlimited
  replaces: [throttle_authenticated_api, plan_caps]

# The limit of their own: 4,000 in each 15 seconds.
- name: virtual_registries_endpoints_api_limit
  domain: edge
  match: request
  only_if:
  - path: "/api/v4/virtual_registries/packages/*"
  # Unknown and missing groups share one counter for each address: made-up ids open no new ones.
  descriptors: [{key: client_ip}, {key: group, fallback: unknown}]
  rate: 16000r/m
  window: 15s
  # Flag on: counted before a request is validated and authenticated, so unknown ids and failed
  # logins count. Flag off: counted once the answer shows that it passed both.
  charge:
    after: response
    status: ["2*", "3*"]
    unless_flag: virtual_registries_skip_authenticated_throttles
  raw_body: &later "Retry later\n"

# Paths that guess or change credentials, package paths or not, whatever the flag.
- name: throttle_protected_paths
  domain: edge
  by: client_ip
  only_if:
  - method: [POST, PUT]
    path:
    - /users/sign_in
    - /users/password
    - "/api/v4/session*"
    - "/api/v4/virtual_registries/packages/npm/*/-/user/*"
  rate: 10r/m
  raw_body: *later

# Signed in: 2,000 a minute for each user. The internal API and health checks are no exceptions,
# and the container registry's paths (/v2/virtual_registries/container/...) are no package paths.
- name: throttle_authenticated_api
  domain: edge
  by: user
  rate: 2000r/m
  raw_body: *later

# ... and so many an hour as the user's plan has.
- name: plan_caps
  domain: edge
  by: user
  rate: 5000r/h
  tiers:
    by: plan
    rates: {free: 5000r/h, premium: 15000r/h, ultimate: 25000r/h}
  raw_body: *later

# Not signed in. Package managers ask without credentials first; those requests were never counted
# here, whatever the flag.
- name: throttle_unauthenticated
  domain: edge
  by: client_ip
  only_if:
  - user: ""
  except_if:
  - path: "/api/v4/virtual_registries/*"
  rate: 500r/m
  raw_body: *later

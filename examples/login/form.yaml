attributes:
  client_ip:
    client_address: {trusted_proxies: [10.0.0.0/8], ipv6_prefix: 64}
limits:
- name: form_account
  domain: edge
  match: request
  descriptors: [{key: username, fallback: "(unread)"}]
  only_if: [{path: ["/accounts/login*", "/admin/login*", "/user/login*"], method: POST}]
  rate: 5r/h
  burst: 5
  pace: exact
  charge: {after: response, status: [200, 499, 0]}
  queue: {size: 50, timeout: 10s}
- name: form_client
  domain: edge
  match: request
  descriptors: [{key: client_ip}]
  only_if: [{path: ["/accounts/login*", "/admin/login*", "/user/login*"], method: POST}]
  rate: 50r/h
  burst: 50
  pace: exact
  charge: {after: response, status: [200, 499, 0]}
  queue: {size: 50, timeout: 10s}

attributes:
  client_ip:
    client_address: {trusted_proxies: [10.0.0.0/8]}
limits:
- name: form_account
  domain: edge
  match: request
  descriptors: [{key: username, fallback: "(unread)"}]
  only_if: [{path: ["/accounts/login*", "/admin/login*", "/user/login*"], method: POST}]
  rate: 5r/h
  burst: 5
  charge: {after: response, status: [200, 499, 0]}
- name: form_client
  domain: edge
  by: client_ip
  only_if: [{path: ["/accounts/login*", "/admin/login*", "/user/login*"], method: POST}]
  rate: 50r/h
  burst: 50
  charge: {after: response, status: [200, 499, 0]}

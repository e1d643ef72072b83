attributes:
  account_name: {normalize: {from: account}}
limits:
- name: login_account
  domain: edge
  by: account_name
  only_if: [{path: "/login*", method: POST}]
  rate: 5r/h
  burst: 5
  charge: {after: response, status: [401, 403, 499, 0]}
- name: login_client
  domain: edge
  by: remote_address
  only_if: [{path: "/login*", method: POST}]
  rate: 50r/h
  burst: 50
  charge: {after: response, status: [401, 403, 499, 0]}

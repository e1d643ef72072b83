limits:
- name: login_account
  domain: edge
  match: request
  descriptors: [{key: account}]
  only_if: [{path: "/login*", method: POST}]
  rate: 5r/h
  burst: 5
  pace: exact
  charge: {after: response, status: [401, 403, 499, 0]}
- name: login_client
  domain: edge
  match: request
  descriptors: [{key: remote_address}]
  only_if: [{path: "/login*", method: POST}]
  rate: 50r/h
  burst: 50
  pace: exact
  charge: {after: response, status: [401, 403, 499, 0]}

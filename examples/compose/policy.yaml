# The rules of all members: nginx and both gabiond read this one file.
attributes:
  client_ip:
    client_address:
      peer: peer
      forwarded: forwarded
      trusted_proxies: [127.0.0.1]

limits:
- name: per_address
  domain: edge
  by: client_ip
  rate: 60r/m

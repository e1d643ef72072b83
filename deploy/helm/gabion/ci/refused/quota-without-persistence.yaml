# refused: Add the line `persistence: {enabled: true}`
policy: |
  limits: [{name: calls, domain: api, descriptors: [{key: user}], rate: 1000r/mo}]

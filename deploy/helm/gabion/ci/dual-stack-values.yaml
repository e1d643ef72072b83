# IPv6 first, IPv4 beside it where the cluster has it.
listenAddress: "[::]"
service: {ipFamilyPolicy: PreferDualStack}
networkPolicy: {clients: [{podSelector: {}}]}

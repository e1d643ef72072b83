# The chart as it is, with the one value that it requires.
networkPolicy: {clients: [{podSelector: {}}]}

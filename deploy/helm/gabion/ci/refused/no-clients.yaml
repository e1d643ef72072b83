# refused: Add the line `networkPolicy: {clients: [
networkPolicy: {clients: []}

// Lets test_clients.py call the Node client: it reads a call from each line, and prints the result.
import { createInterface } from 'node:readline';
import { Client } from 'gabion';

const warnings = [];
const logger = { warn: (message) => warnings.push(message) };
const decisions = [];
let client;

const methods = {
  create(options) {
    client = new Client({ ...options, logger });
  },
  async check(descriptors, options) {
    const decision = await client.check(descriptors, options);
    return { ...decision, index: decisions.push(decision) - 1 };
  },
  finish: (index, outcome) => client.finish(decisions[index], outcome),
};

for await (const line of createInterface({ input: process.stdin })) {
  const [method, ...parameters] = JSON.parse(line);
  try {
    const result = await methods[method](...parameters);
    console.log(JSON.stringify({ result, warnings: warnings.splice(0) }));
  } catch (error) {
    console.log(JSON.stringify({ thrown: error.message }));
  }
}

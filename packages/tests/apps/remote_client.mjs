// Lets test_clients.py call the Node client: it reads a call from each line, and prints the result.
import { createInterface } from 'node:readline';
import { Client } from 'gabion';

const warnings = [];
const logger = { warn: (message) => warnings.push(message) };
const decisions = [];
let client;

const numbered = (decision) => ({ ...decision, index: decisions.push(decision) - 1 });

const methods = {
  create(options) {
    client?.close();
    client = new Client({ ...options, logger });
  },
  check: (descriptors, options) => client.check(descriptors, options).then(numbered),
  wait: (descriptors, options) => client.wait(descriptors, options).then(numbered),
  finish: (index, outcome) => client.finish(decisions[index], outcome),
  usage: (rule, attributes) => client.usage(rule, attributes),
  reset: (rule, attributes) => client.reset(rule, attributes),
};

for await (const line of createInterface({ input: process.stdin })) {
  const [method, ...parameters] = JSON.parse(line);
  try {
    const result = await methods[method](...parameters);
    console.log(JSON.stringify({ result, warnings: warnings.splice(0) }));
  } catch (error) {
    const { message: thrown, name } = error;
    console.log(JSON.stringify({ thrown, name, warnings: warnings.splice(0) }));
  }
}

// Finds the gabiond that npm has installed for this platform.
'use strict';

const path = require('node:path');

const ADVICE = "Gabion's docs/install.md has other ways to install gabiond";

function shippedBinary() {
  const platformPackage = `gabion-${process.platform}-${process.arch}`;
  // A bundler would rewrite `require.resolve`, and it moves this file out of node_modules.
  const { createRequire } = process.getBuiltinModule('node:module');
  for (const origin of [__filename, path.resolve('index.js')]) {
    try {
      return createRequire(origin).resolve(`${platformPackage}/gabiond`);
    } catch {
      continue;
    }
  }
  const missing = `the optional package ${platformPackage}, which has the binary,`;
  throw new Error(`${missing} is not installed`);
}

module.exports = { ADVICE, shippedBinary };

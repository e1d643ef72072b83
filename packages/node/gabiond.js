#!/usr/bin/env node
// The command `gabiond`: runs the binary of this platform's package, and ends as the binary ends.
'use strict';

const { spawn } = require('node:child_process');
const { constants } = require('node:os');

const { ADVICE, shippedBinary } = require('./binary.js');

/**
 * @param {string} reason
 * @returns {never}
 */
function fail(reason) {
  console.error(`gabiond: ${reason}. ${ADVICE}.`);
  process.exit(1);
}

function findBinary() {
  try {
    return shippedBinary();
  } catch (error) {
    return fail(/** @type {Error} */ (error).message);
  }
}

const child = spawn(findBinary(), process.argv.slice(2), { stdio: 'inherit' });
for (const signal of /** @type {const} */ (['SIGHUP', 'SIGINT', 'SIGTERM'])) {
  process.on(signal, () => child.kill(signal));
}
child.on('error', (error) => fail(`the binary does not run here (${error.message})`));
child.on('exit', (code, signal) => process.exit(signal ? 128 + constants.signals[signal] : code));

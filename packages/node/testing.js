// Gives a test fresh counts, or switches limits off. testing.d.ts documents it.
'use strict';

const { mkdtempSync, rmSync } = require('node:fs');
const { tmpdir } = require('node:os');
const path = require('node:path');

const { Daemon } = require('./daemon.js');
const { checkOptions, pathOf } = require('./options.js');
const { shared } = require('./shared.js');

/** @import { Override } from './shared.js' */
/** @import * as api from './testing.js' */

shared.isTest = true;

/** @type {Override[]} Those that have not ended, of which the newest applies. */
const overrides = [];

/**
 * @param {Override} override
 * @param {() => void} [cleanUp]
 * @returns {api.TestLimits}
 */
function begin(override, cleanUp) {
  overrides.push(override);
  shared.override = override;
  const end = () => {
    if (!overrides.includes(override)) return;
    overrides.splice(overrides.indexOf(override), 1);
    shared.override = overrides.at(-1);
    cleanUp?.();
  };
  return { end, [Symbol.dispose]: end, [Symbol.asyncDispose]: async () => end() };
}

/** @type {typeof api.freshLimits} */
function freshLimits(options = {}) {
  checkOptions('freshLimits()', options, ['policy']);
  const statedPolicy = pathOf(options.policy);
  const directory = mkdtempSync(path.join(tmpdir(), 'gabion-'));
  // The variables could join the test to a real cluster, or name a real state file.
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith('GABION_'));
  const env = {
    ...Object.fromEntries(variables),
    STATE_DIRECTORY: directory,
    GABION_STORAGE_STATE_FILE: 'off',
  };
  /** @type {Map<string | undefined, Daemon>} */
  const daemons = new Map();
  /** @param {string | undefined} ownPolicy */
  const daemonFor = (ownPolicy) => {
    const policy = ownPolicy ?? statedPolicy ?? shared.policy;
    return daemons.getOrInsertComputed(policy, () => {
      const daemon = new Daemon(`test-${daemons.size + 1}`, env);
      daemon.configure(policy);
      return daemon;
    });
  };
  return begin({ daemonFor }, () => {
    for (const daemon of daemons.values()) daemon.leave();
    rmSync(directory, { recursive: true, force: true });
  });
}

/** @type {typeof api.noLimits} */
function noLimits() {
  return begin({});
}

module.exports = { freshLimits, noLimits };

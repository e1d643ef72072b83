// The state of the process. A bundler can load several copies of this package, which all share it.
'use strict';

/** @import { Ticket } from './caller.js' */
/** @import { Daemon } from './daemon.js' */
/** @import { Decision } from './index.js' */
/**
 * Replaces every gabiond during a test. Without `daemonFor`, limits are off.
 * @typedef {{ daemonFor?: (policy: string | undefined) => Daemon }} Override
 */

const initial = {
  /** @type {Map<string, Daemon>} The gabiond of each application, by its name. */
  daemons: new Map(),
  /** @type {Set<Daemon>} Those to leave at the exit. */
  joined: new Set(),
  /** @type {Map<string, string>} The place in the code that has each implied name of a limit. */
  impliedNames: new Map(),
  watchesExit: false,
  /** @type {WeakMap<Decision, Ticket>} The decisions that await a `finish`. */
  unfinished: new WeakMap(),
  /** @type {Set<string>} The kinds of warnings about addresses that have been logged. */
  addressWarnings: new Set(),
  /** @type {string | undefined} The policy of the newest Limiter that has one. */
  policy: undefined,
  /** Whether `gabion/testing` has been loaded. */
  isTest: false,
  /** @type {Override | undefined} */
  override: undefined,
};

const globals = /** @type {Record<symbol, typeof initial>} */ (/** @type {unknown} */ (globalThis));
const shared = (globals[Symbol.for('gabion.state')] ??= initial);

module.exports = { shared };

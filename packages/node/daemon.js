// The gabiond that an application's workers share. `gabiond app` starts and stops it.
'use strict';

const { spawn, spawnSync } = require('node:child_process');
const { once } = require('node:events');
const { constants } = require('node:os');
const { isMainThread } = require('node:worker_threads');

const { ADVICE, shippedBinary } = require('./binary.js');
const { Failure, GabionError } = require('./errors.js');
const { shared } = require('./shared.js');

/** @import { Address } from './connection.js' */
/** @import { Endpoint, Place } from './endpoint.js' */

const PAUSE_AFTER_FAILURE_MS = 5000;

function binary() {
  try {
    return process.env.GABIOND || shippedBinary();
  } catch (error) {
    const { message } = /** @type {Error} */ (error);
    throw new GabionError(`${message}. ${ADVICE}; then set GABIOND to its path, or GABIOND_URL`);
  }
}

function leaveAll() {
  for (const daemon of shared.joined) daemon.leave();
}

function watchExit() {
  // The process outlives a worker thread.
  if (shared.watchesExit || !isMainThread) return;
  shared.watchesExit = true;
  process.on('exit', leaveAll);
  for (const signal of /** @type {const} */ (['SIGHUP', 'SIGINT', 'SIGTERM'])) {
    process.prependOnceListener(signal, () => {
      // The application's own listener decides when to exit, and may have requests to finish.
      if (process.listenerCount(signal) > 0) return;
      leaveAll();
      process.kill(process.pid, signal);
      // Process 1 ignores a signal for which it has no listener.
      process.exit(128 + constants.signals[signal]);
    });
  }
}

/** @implements {Place} */
class Daemon {
  /** @type {Set<Endpoint>} Those that have connected, and must close before gabiond stops. */
  #users = new Set();
  #name;
  #env;
  /** @type {string | undefined} */
  #policy;
  /** @type {Promise<Address> | undefined} */
  #joined;
  /** @type {import('node:child_process').ChildProcess | undefined} */
  #joiner;
  #retryAtMs = Infinity;
  #hasLeft = false;

  /**
   * @param {string} name
   * @param {NodeJS.ProcessEnv} env
   */
  constructor(name, env = process.env) {
    this.#name = name;
    this.#env = env;
    this.label = `the gabiond of ${name}`;
  }

  /**
   * The process's one Daemon of an application.
   * @param {string} name
   */
  static of(name) {
    return shared.daemons.getOrInsertComputed(name, () => new Daemon(name));
  }

  /**
   * Takes a policy, if there is one, and throws if it or a variable is wrong.
   * @param {string | undefined} policy
   */
  configure(policy) {
    if (!policy && !Object.keys(this.#env).some((name) => name.startsWith('GABION_'))) return;
    const command = ['app', 'check', this.#name, ...(policy ? ['--policy', policy] : [])];
    const ended = spawnSync(binary(), command, { env: this.#env, encoding: 'utf8' });
    if (ended.status !== 0) throw new GabionError(ended.error?.message ?? ended.stderr.trim());
    if (!policy || policy === this.#policy) return;
    this.#policy = policy;
    this.#joined = undefined;
  }

  /** @param {Endpoint} user */
  locate(user) {
    this.#users.add(user);
    if (this.#hasLeft) return Promise.reject(new Failure('unstarted', 'it has been stopped'));
    if (!this.#joined || performance.now() >= this.#retryAtMs) {
      this.#retryAtMs = Infinity;
      this.#joined = this.#join().catch((error) => {
        this.#retryAtMs = performance.now() + PAUSE_AFTER_FAILURE_MS;
        throw new Failure('unstarted', `it could not be started: ${error.message}`);
      });
    }
    return this.#joined;
  }

  /** Makes the next connection join again, which restarts a gabiond that has crashed. */
  forget() {
    if (!this.#joiner && this.#retryAtMs === Infinity) this.#joined = undefined;
  }

  /** Returns once gabiond has saved its counts and stopped, if no other worker is left. */
  leave() {
    this.#hasLeft = true;
    for (const user of this.#users) user.abort();
    this.#joiner?.kill();
    if (!shared.joined.delete(this)) return;
    const command = ['app', 'leave', this.#name, String(process.pid)];
    spawnSync(binary(), command, { env: this.#env, stdio: ['ignore', 'ignore', 'inherit'] });
  }

  /** @returns {Promise<Address>} */
  async #join() {
    const command = ['app', 'join', this.#name, String(process.pid)];
    if (this.#policy) command.push('--policy', this.#policy);
    // gabiond inherits the standard error, so a pipe in its place would never end.
    const child = spawn(binary(), command, {
      env: this.#env,
      stdio: ['ignore', 'pipe', 'inherit'],
    });
    this.#joiner = child;
    shared.joined.add(this);
    watchExit();
    let output = '';
    // A process that has run out of files gets no pipe, and then an error.
    child.stdout?.setEncoding('utf8').on('data', (text) => (output += text));
    try {
      const [code] = await once(child, 'close');
      if (code !== 0) throw new Error('its reason is on the standard error');
    } finally {
      this.#joiner = undefined;
    }
    return { socket: { path: output.replace(/\n$/, '') }, host: 'localhost', prefix: '' };
  }
}

module.exports = { Daemon };

// One gabiond as a client sees it: its connection, its health, and the limits that it was told of.
'use strict';

const { clearTimeout, setTimeout } = require('node:timers');

const { Connection } = require('./connection.js');
const { asFailure, Failure } = require('./errors.js');

/** @import { Address, Call } from './connection.js' */
/** @import { Limits } from './limits.js' */
/**
 * Where a gabiond runs.
 * @typedef {object} Place
 * @property {string} label
 * @property {(user: Endpoint) => Promise<Address>} locate
 * @property {() => void} [forget] Is called when the address has refused a connection.
 */

const MIN_PROBE_MS = 1000;
const PROBE_PAUSE_MS = 100;
const RENEWAL_INTERVAL_MS = 10_000;

class Endpoint {
  /** Whether it has refused connections for a whole timeout, so that calls no longer wait. */
  isDown = false;
  /** @type {Failure | undefined} Set from a timeout until a probe gets an answer. */
  silence;
  /** The number of limits from code that it has taken. */
  declaredCount = 0;
  #renewAtMs = Infinity;
  #place;
  /** @type {Address | undefined} */
  #address;
  /** @type {Connection | undefined} */
  #connection;
  /** @type {{ count: number, done: Promise<void> } | undefined} */
  #declaration;
  /** @type {NodeJS.Timeout | undefined} */
  #probeTimer;

  /** @param {Place} place */
  constructor(place) {
    this.#place = place;
  }

  /** @param {Call} call */
  send(call) {
    return this.#connection?.isUsable ? this.#connection.send(call) : this.#connectAndSend(call);
  }

  /**
   * Sends all limits from code. Concurrent callers share one call.
   * @param {Limits} limits
   * @param {number} timeoutMs
   */
  declare(limits, timeoutMs) {
    if (this.#declaration?.count !== limits.count) {
      this.#declaration = { count: limits.count, done: this.#declare(limits, timeoutMs) };
    }
    return this.#declaration.done;
  }

  /**
   * Sends the limits again if that is due, so that they replace those of a release that has gone.
   * @param {Limits} limits
   * @param {number} timeoutMs
   */
  renew(limits, timeoutMs) {
    const nowMs = performance.now();
    if (nowMs < this.#renewAtMs) return;
    this.#renewAtMs = nowMs + RENEWAL_INTERVAL_MS;
    const body = { ...limits.declaration(), renews: true };
    // No call waits for it, and the next renewal makes up for a failure.
    this.send({ path: '/limits', body, timeoutMs }).catch(() => {});
  }

  /**
   * Makes calls skip this gabiond until it answers or refuses a handshake.
   * @param {Failure} failure
   * @param {number} timeoutMs
   */
  markSilent(failure, timeoutMs) {
    if (this.silence) return;
    this.silence = new Failure('silent', failure.reason);
    this.#probe(Math.max(timeoutMs, MIN_PROBE_MS));
  }

  /** Calls that are under way get their answers. */
  close() {
    this.#endSilence();
    this.#connection?.retire();
  }

  abort() {
    this.#endSilence();
    this.#connection?.abort();
  }

  /** @param {Call} call */
  async #connectAndSend(call) {
    this.#address = await this.#place.locate(this);
    const connection = this.#connection?.isUsable ? this.#connection : this.#connect();
    return connection.send(call);
  }

  #connect() {
    this.#connection = new Connection(/** @type {Address} */ (this.#address), (isUpgraded) => {
      this.#endSilence();
      if (isUpgraded) this.isDown = false;
      else this.#place.forget?.();
    });
    return this.#connection;
  }

  /**
   * @param {Limits} limits
   * @param {number} timeoutMs
   */
  async #declare(limits, timeoutMs) {
    const { count } = limits;
    try {
      await this.send({ path: '/limits', body: limits.declaration(), timeoutMs });
      this.declaredCount = count;
      this.#renewAtMs = performance.now() + RENEWAL_INTERVAL_MS;
    } catch (caught) {
      // The call that waits for this one has not been sent.
      const { kind, reason } = asFailure(caught);
      throw new Failure(kind, reason);
    } finally {
      if (this.#declaration?.count === count) this.#declaration = undefined;
    }
  }

  /** @param {number} patienceMs */
  #probe(patienceMs) {
    this.#connection?.retire();
    const probe = this.#connect();
    this.#probeTimer = setTimeout(() => {
      probe.retire();
      // An attempt to connect keeps the process alive, so the pause lets it exit.
      this.#probeTimer = setTimeout(() => this.#probe(patienceMs), PROBE_PAUSE_MS).unref();
    }, patienceMs).unref();
  }

  #endSilence() {
    this.silence = undefined;
    clearTimeout(this.#probeTimer);
  }
}

module.exports = { Endpoint };

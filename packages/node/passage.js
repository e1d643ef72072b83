// Sees one request through all its checks, in every framework.
'use strict';

const { PROTOCOL, UPGRADE_PATH } = require('./connection.js');
const { unlimited } = require('./decision.js');
const { CLIENT_LEFT } = require('./limits.js');
const { hitsOf } = require('./values.js');

/** @import { Caller, Check, Ticket } from './caller.js' */
/** @import { Guard, Hook } from './guards.js' */
/** @import { Decision } from './index.js' */
/**
 * A request as its framework presents it. Only what a check needs is read.
 * @typedef {object} Exchange
 * @property {(hook: Hook) => unknown} apply Calls `key` or `cost`.
 * @property {(name: string) => string | undefined} header
 * @property {() => string} method
 * @property {() => string} path
 * @property {() => unknown} route
 * @property {() => unknown} user
 * @property {() => string | undefined} address
 * @property {() => boolean} trustsAll Whether the server believes any sender's X-Forwarded-For.
 * @property {() => string} proxyAdvice
 * @property {() => boolean} hasLeft Whether the client has gone, or has had another answer.
 */

/** The key under which an object of the framework has its request's Passage. */
const PASSAGE = Symbol.for('gabion.passage');

/** Ends the requests whose handlers have dropped them without an answer. */
const dropped = new FinalizationRegistry((/** @type {Passage} */ passage) => {
  passage.end(CLIENT_LEFT);
});

/**
 * @param {unknown} value
 * @returns {value is PromiseLike<unknown>}
 */
function isPromise(value) {
  return typeof (/** @type {PromiseLike<unknown> | undefined} */ (value)?.then) === 'function';
}

/**
 * Whether a request is this package's handshake, because the application has gabiond's port.
 * @param {Exchange} exchange
 */
function isOwnCall(exchange) {
  return exchange.header('upgrade') === PROTOCOL && exchange.path().endsWith(UPGRADE_PATH);
}

/** It has no reference to the request, so that a dropped request can be collected. */
class Passage {
  /** @type {Decision | undefined} The denial, or else the decision with the least remaining. */
  tightest;
  /** @type {Decision | undefined} The decision for the handler, which may finish it. */
  current;
  holdsSlot = false;
  awaitsStatus = false;
  /** @type {Ticket[]} */
  #tickets = [];

  /**
   * Resolves to the denial, to an allowed decision, or to nothing if the client has left.
   * @param {Guard[]} guards
   * @param {Exchange} exchange
   */
  async admit(guards, exchange) {
    const isPreflight =
      exchange.method() === 'OPTIONS' &&
      exchange.header('access-control-request-method') !== undefined;
    for (const guard of guards) {
      const { caller } = guard;
      if (caller.isOff) continue;
      let key = guard.key && !isPreflight ? exchange.apply(guard.key) : undefined;
      if (isPromise(key)) key = await key;
      const attributes = guard.describe(exchange, key, isPreflight);
      if (attributes.length === 0) continue;
      /** @type {unknown} */
      let cost = isPreflight ? 1 : guard.cost;
      if (typeof cost === 'function') cost = exchange.apply(/** @type {Hook} */ (cost));
      if (isPromise(cost)) cost = await cost;
      /** @type {Check} */
      const check = {
        domain: guard.domain,
        attributes,
        rules: guard.rules,
        cost: hitsOf(cost),
        will_report: true,
        timeout_ms: caller.deadlineMs,
        after: this.#tickets.length > 0 ? this.#earlierChecks(caller, guard.domain) : undefined,
      };
      const ticket = await caller.decide(check, undefined, exchange);
      this.#add(ticket);
      const hasLeft = exchange.hasLeft();
      if (hasLeft || !ticket.decision.allowed) {
        this.#withdraw();
        return hasLeft ? undefined : ticket.decision;
      }
    }
    return (this.current ??= unlimited());
  }

  /** @param {number} status */
  report(status) {
    if (!this.awaitsStatus) return;
    this.awaitsStatus = false;
    for (const ticket of this.#tickets) ticket.caller.finish(ticket, { status, keepsSlot: true });
  }

  /**
   * Releases the slots, and reports the status unless that has been done.
   * @param {number} status
   */
  end(status) {
    if (!this.holdsSlot && !this.awaitsStatus) return;
    this.#clear();
    for (const ticket of this.#tickets) ticket.caller.finish(ticket, { status });
  }

  /**
   * Ends the request at the latest when nothing refers to `response` any longer.
   * @param {object} response
   */
  endWith(response) {
    dropped.register(response, this, this);
  }

  #clear() {
    this.holdsSlot = false;
    this.awaitsStatus = false;
    dropped.unregister(this);
  }

  /** Returns what the request has taken, since it will not reach its handler. */
  #withdraw() {
    this.#clear();
    for (const ticket of this.#tickets.splice(0)) ticket.caller.finish(ticket, { served: false });
  }

  /** @param {Ticket} ticket */
  #add(ticket) {
    const { decision } = ticket;
    this.#tickets.push(ticket);
    if (ticket.slot) this.holdsSlot = true;
    if (ticket.awaitsStatus) this.awaitsStatus = true;
    const { tightest, current } = this;
    const isTighter = (decision.remaining ?? Infinity) < (tightest?.remaining ?? Infinity);
    if (!tightest || !decision.allowed || isTighter) this.tightest = decision;
    // A handler states the real cost through the decision that has the reservation.
    const isTelling = decision.rule !== undefined && !current?.slot;
    if (!current || decision.slot || isTelling) this.current = decision;
  }

  /**
   * The checks with which gabiond must not count the request again.
   * @param {Caller} caller
   * @param {string} domain
   */
  #earlierChecks(caller, domain) {
    const { label } = caller.transport;
    return this.#tickets.flatMap(({ check, caller: earlier }) => {
      if (check?.domain !== domain || earlier.transport.label !== label) return [];
      return [{ ...check, after: undefined }];
    });
  }
}

module.exports = { PASSAGE, Passage, isOwnCall };

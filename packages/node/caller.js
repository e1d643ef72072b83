// Makes the calls of a Client and of the integrations, and logs what goes wrong with them.
'use strict';

const { decisionOf, withoutVerdict } = require('./decision.js');
const { asFailure } = require('./errors.js');
const { throttled } = require('./log.js');
const { checkTimeout } = require('./options.js');
const { shared } = require('./shared.js');
const { Transport } = require('./transport.js');
const { namesWithObjects } = require('./values.js');

/** @import { Call } from './connection.js' */
/** @import { Verdict } from './decision.js' */
/** @import { Place } from './endpoint.js' */
/** @import { ClientOptions, Decision } from './index.js' */
/** @import { Limits } from './limits.js' */
/** @import { Override } from './shared.js' */
/** @import { Terms } from './transport.js' */
/** @import { Attributes } from './values.js' */
/**
 * The body of `/check`.
 * @typedef {object} Check
 * @property {string} domain
 * @property {Attributes[]} attributes
 * @property {readonly string[]} [rules]
 * @property {number} cost
 * @property {boolean} [will_report]
 * @property {number} [timeout_ms]
 * @property {Check[]} [after]
 */
/**
 * A decision, and what remains to be reported about it.
 * @typedef {object} Ticket
 * @property {Caller} caller
 * @property {Decision} decision
 * @property {Check} [check] Absent without a verdict.
 * @property {Override} [override] The test in which it was made.
 * @property {string} [slot]
 * @property {boolean} [awaitsStatus]
 * @property {boolean} [isRefundable]
 * @property {number} [cost] The real cost, if the handler has stated it.
 * @property {number} [status]
 */
/**
 * @typedef {object} Report
 * @property {number} [status]
 * @property {number} [cost]
 * @property {Attributes} [attributes]
 * @property {boolean} [keepsSlot]
 * @property {false} [served]
 */

const DEFAULT_TIMEOUT_MS = 1000;
const FAILURE_LOG_INTERVAL_MS = 10_000;
const MISTAKE_LOG_INTERVAL_MS = 600_000;

class Caller {
  #transport;
  /** @type {WeakMap<Override, Transport>} */
  #testTransports = new WeakMap();
  #policy;
  #isEnabled;
  #admitsOnError;
  #logFailure;
  #logUnmatched;
  #logObjects;

  /**
   * @param {Place[]} places
   * @param {ClientOptions} options
   * @param {{ limits?: Limits, policy?: string, enabled?: boolean }} application
   */
  constructor(places, options, { limits, policy, enabled = true } = {}) {
    const { domain = 'api', timeoutMs, onError = 'allow', logger = console } = options;
    checkTimeout(timeoutMs);
    if (onError !== 'allow' && onError !== 'deny') {
      throw new TypeError(`onError must be 'allow' or 'deny', not '${onError}'`);
    }
    this.domain = domain;
    this.limits = limits;
    this.logger = logger;
    this.timeoutMs = timeoutMs ?? DEFAULT_TIMEOUT_MS;
    /** The longest wait in a queue. The default timeout leaves that to the rule. */
    this.deadlineMs = timeoutMs && Math.ceil(timeoutMs);
    this.#transport = new Transport(places, this.timeoutMs);
    this.#policy = policy;
    this.#isEnabled = enabled;
    this.#admitsOnError = onError === 'allow';
    this.#logFailure = throttled(logger, FAILURE_LOG_INTERVAL_MS);
    this.#logUnmatched = throttled(logger, MISTAKE_LOG_INTERVAL_MS);
    this.#logObjects = throttled(logger, MISTAKE_LOG_INTERVAL_MS);
  }

  /** Whether everything is admitted without a call. */
  get isOff() {
    return !this.#isEnabled || (shared.override !== undefined && !shared.override.daemonFor);
  }

  get transport() {
    const { override } = shared;
    if (!override?.daemonFor) return this.#transport;
    const daemon = override.daemonFor(this.#policy);
    const create = () => new Transport([daemon], this.timeoutMs);
    return this.#testTransports.getOrInsertComputed(override, create);
  }

  /**
   * @param {string} path
   * @param {{ domain: string }} body
   * @param {Terms['ifInDoubt']} ifInDoubt
   * @param {number} timeoutMs
   * @param {Call['waiter']} [waiter]
   * @returns {Call & Terms}
   */
  callOf(path, body, ifInDoubt, timeoutMs = this.timeoutMs, waiter) {
    const limits = body.domain === this.limits?.domain ? this.limits : undefined;
    return { path, body, timeoutMs, waiter, limits, ifInDoubt, isPreview: false };
  }

  /**
   * Never rejects: without a verdict, `onError` decides.
   * @param {Check} check
   * @param {number} [timeoutMs]
   * @param {Call['waiter']} [waiter]
   * @returns {Promise<Ticket>}
   */
  decide(check, timeoutMs, waiter) {
    const call = this.callOf('/check', check, 'preview', timeoutMs, waiter);
    return this.transport.send(call).then(
      (verdict) => this.ticketOf(check, /** @type {Verdict} */ (verdict), call.isPreview),
      (caught) => {
        const { code, reason } = asFailure(caught);
        const effect = this.#admitsOnError ? 'admitted' : 'denied';
        if (code !== 'cancelled') this.warnOfFailure(`requests are ${effect}`, reason);
        return { caller: this, decision: withoutVerdict(reason, this.#admitsOnError) };
      },
    );
  }

  /**
   * @param {string} effect
   * @param {string} reason
   */
  warnOfFailure(effect, reason) {
    this.#logFailure(`no verdict from ${this.transport.label}, so ${effect}: ${reason}`);
  }

  /**
   * @param {Check} check
   * @param {Verdict} verdict
   * @param {boolean} isPreview
   * @returns {Ticket}
   */
  ticketOf(check, verdict, isPreview = false) {
    this.#warnOfMistakes(check, verdict);
    const ticket = {
      caller: this,
      decision: decisionOf(verdict),
      check,
      override: shared.override,
      slot: verdict.slot,
      awaitsStatus: verdict.awaits_status,
      isRefundable: verdict.allowed && !verdict.unmatched && !isPreview,
    };
    if (ticket.slot || ticket.awaitsStatus) shared.unfinished.set(ticket.decision, ticket);
    return ticket;
  }

  /**
   * Reports what is due, and each part at most once. It never rejects.
   * @param {Ticket} ticket
   * @param {Report} report
   */
  async finish(ticket, { status, cost, attributes, keepsSlot, served }) {
    const { check } = ticket;
    if (!check || ticket.override !== shared.override) return;
    ticket.cost = cost ?? ticket.cost;
    ticket.status ??= status;
    const slot = keepsSlot ? undefined : ticket.slot;
    const sendsCheck =
      served === false ? ticket.isRefundable : ticket.awaitsStatus && status !== undefined;
    if (!slot && !sendsCheck) return;
    ticket.isRefundable = false;
    if (slot) ticket.slot = undefined;
    if (sendsCheck) ticket.awaitsStatus = false;
    const body = {
      domain: check.domain,
      check: sendsCheck ? check : undefined,
      slot,
      status: ticket.status,
      cost: ticket.cost,
      attributes,
      served,
    };
    const { transport } = this;
    try {
      await transport.send(this.callOf('/finish', body, 'fail'));
    } catch (caught) {
      if (ticket.override !== shared.override) return;
      const { reason } = asFailure(caught);
      this.#logFailure(`${transport.label} did not confirm the end of a request: ${reason}`);
    }
  }

  /**
   * @param {Check} check
   * @param {Verdict} verdict
   */
  #warnOfMistakes({ domain, attributes }, verdict) {
    if (verdict.unmatched) {
      const keys = JSON.stringify(attributes.flatMap(Object.keys));
      this.#logUnmatched(
        `no rule of the domain '${domain}' applied to the keys ${keys}; ` +
          "if that is a mistake, gabiond's log names the nearest rule",
      );
    }
    // This is not an error, because a request's JSON body can supply such a value.
    const names = namesWithObjects(attributes);
    if (names.length > 0) {
      this.#logObjects(
        `the keys ${JSON.stringify(names)} have objects as values, and all objects share one ` +
          'limit; pass an id instead',
      );
    }
  }
}

module.exports = { Caller };

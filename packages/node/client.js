// The client that applications call. index.d.ts documents it.
'use strict';

const { setTimeout: sleep } = require('node:timers/promises');

const { Caller } = require('./caller.js');
const { unlimited } = require('./decision.js');
const { GabionError, asFailure } = require('./errors.js');
const { MAX_TIMEOUT_MS, checkOptions, checkRules, checkTimeout } = require('./options.js');
const { remotePlaces } = require('./remote.js');
const { shared } = require('./shared.js');
const { attributeSetsOf, attributesOf, hitsOf, isDescriptor } = require('./values.js');

/** @import { Check } from './caller.js' */
/** @import { Verdict } from './decision.js' */
/** @import * as api from './index.js' */

/** The key of a Client's Caller, also in the options with which a Limiter makes its Client. */
const CALLER = Symbol.for('gabion.caller');
const CLIENT_OPTIONS = ['url', 'domain', 'timeoutMs', 'onError', 'token', 'logger'];
const PAUSE_WHILE_DOWN_MS = 100;
// Waiters that were denied together should not all return together.
const MAX_JITTER_MS = 50;

class Client {
  #caller;

  /** @param {api.ClientOptions & { [CALLER]?: Caller }} options */
  constructor(options = {}) {
    checkOptions('new Client()', options, CLIENT_OPTIONS);
    this.#caller = options[CALLER] ?? new Caller(remotePlaces(options.url, options.token), options);
  }

  get [CALLER]() {
    return this.#caller;
  }

  /**
   * @param {unknown} descriptors
   * @param {api.CheckOptions} options
   * @returns {Promise<api.Decision>}
   */
  async check(descriptors, options = {}) {
    checkOptions('check()', options, ['cost', 'timeoutMs', 'rules', 'willReport']);
    const { timeoutMs, willReport } = options;
    const check = this.#checkOf(descriptors, options);
    if (check.attributes.length === 0 || this.#caller.isOff) return unlimited();
    check.timeout_ms = timeoutMs ? Math.ceil(timeoutMs) : this.#caller.deadlineMs;
    if (willReport) check.will_report = true;
    return (await this.#caller.decide(check, timeoutMs)).decision;
  }

  /**
   * @param {api.Decision} decision
   * @param {api.Outcome} outcome
   */
  async finish(decision, outcome = {}) {
    checkOptions('finish()', outcome, ['cost', 'status', 'attributes']);
    const cost = outcome.cost === undefined ? undefined : hitsOf(outcome.cost);
    const attributes = outcome.attributes && attributesOf(outcome.attributes);
    const status = outcome.status === undefined ? undefined : Number(outcome.status);
    if (status !== undefined && !/^[1-9]\d\d$/.test(String(status))) {
      throw new RangeError(`a status must be a number such as 401, not ${outcome.status}`);
    }
    const ticket = shared.unfinished.get(decision);
    await ticket?.caller.finish(ticket, { cost, status, attributes });
  }

  /**
   * @param {string} rule
   * @param {unknown} key
   * @returns {Promise<api.Usage>}
   */
  async usage(rule, key) {
    const [body] = this.#keysOf(rule, key);
    if (this.#caller.isOff) return { used: 0, limit: null, remaining: null, resetMs: null };
    const answer = await this.#ask('/usage', body);
    const { used, limit, remaining, reset } = /** @type {Record<string, number>} */ (answer);
    return { used, limit, remaining, resetMs: reset === null ? null : reset * 1000 };
  }

  /**
   * @param {string} rule
   * @param {unknown} key
   */
  async reset(rule, key) {
    const bodies = this.#keysOf(rule, key);
    if (this.#caller.isOff) return false;
    const answers = await Promise.all(bodies.map((body) => this.#ask('/reset', body)));
    return answers.some((answer) => /** @type {{ found: boolean }} */ (answer).found);
  }

  /**
   * @param {unknown} descriptors
   * @param {api.WaitOptions} options
   * @returns {Promise<api.Decision>}
   */
  async wait(descriptors, options = {}) {
    checkOptions('wait()', options, ['cost', 'timeoutMs', 'rules']);
    const check = this.#checkOf(descriptors, options);
    const { timeoutMs = Infinity } = options;
    const endMs = performance.now() + timeoutMs;
    for (let leftMs = timeoutMs; leftMs > 0; leftMs = endMs - performance.now()) {
      if (check.attributes.length === 0 || this.#caller.isOff) return unlimited();
      const { decision, pauseMs } = await this.#askForTurn(check, Math.ceil(leftMs));
      if (decision) return decision;
      const jitteredMs = pauseMs + Math.random() * MAX_JITTER_MS;
      const untilEndMs = Math.ceil(endMs - performance.now());
      await sleep(Math.max(1, Math.min(jitteredMs, untilEndMs, MAX_TIMEOUT_MS)));
    }
    throw new GabionError(`timed out after ${timeoutMs} ms without a turn`);
  }

  close() {
    this.#caller.transport.close();
  }

  /**
   * @param {Check} check
   * @param {number} leftMs
   * @returns {Promise<{ decision?: api.Decision, pauseMs: number }>}
   */
  async #askForTurn(check, leftMs) {
    const caller = this.#caller;
    const body = { ...check, timeout_ms: Number.isFinite(leftMs) ? leftMs : undefined };
    // Counting twice wastes a turn, whereas not counting would exceed the vendor's limit.
    const call = caller.callOf('/check', body, 'repeat', Math.min(caller.timeoutMs, leftMs));
    call.isCutShort = leftMs < caller.timeoutMs;
    let verdict;
    try {
      verdict = /** @type {Verdict} */ (await caller.transport.send(call));
    } catch (caught) {
      const { kind, reason } = asFailure(caught);
      if (kind === 'refused') throw new GabionError(`${caller.transport.label}: ${reason}`);
      caller.warnOfFailure('calls wait', reason);
      return { pauseMs: PAUSE_WHILE_DOWN_MS };
    }
    if (verdict.unmatched) {
      throw new GabionError(`no rule of the domain '${check.domain}' applied to the call`);
    }
    const { decision } = caller.ticketOf(check, verdict);
    if (decision.allowed) return { decision, pauseMs: 0 };
    if (verdict.rule !== undefined && verdict.retry_after_ms === undefined) {
      throw new GabionError(`a cost of ${check.cost} can never fit the rule ${verdict.rule}`);
    }
    return { pauseMs: decision.retryAfterMs };
  }

  /**
   * @param {unknown} descriptors
   * @param {api.WaitOptions} options
   * @returns {Check}
   */
  #checkOf(descriptors, { cost = 1, rules, timeoutMs }) {
    checkRules(rules);
    checkTimeout(timeoutMs);
    const { domain, limits } = this.#caller;
    const fromCode = rules && limits?.select(rules, descriptors);
    if (rules && limits && !fromCode && ![descriptors].flat().every(isDescriptor)) {
      throw new TypeError(
        `this Limiter has no limit named '${rules.join("' or '")}', and the rules of a policy ` +
          'take attributes such as { user: 42 }',
      );
    }
    const target = fromCode ?? { domain, rules, attributes: attributeSetsOf(descriptors) };
    return { ...target, cost: hitsOf(cost) };
  }

  /**
   * The bodies of the calls about a key, with one for each rate of a limit from code.
   * @param {string} rule
   * @param {unknown} key
   */
  #keysOf(rule, key) {
    const { domain, rules = [], attributes } = this.#checkOf(key, { rules: [rule] });
    if (attributes.length !== 1) throw new TypeError('a descriptor must be one plain object');
    return rules.map((name) => ({ domain, rule: name, attributes: attributes[0] }));
  }

  /**
   * @param {string} path
   * @param {{ domain: string }} body
   */
  async #ask(path, body) {
    const { transport } = this.#caller;
    try {
      return await transport.send(this.#caller.callOf(path, body, 'repeat'));
    } catch (caught) {
      throw new GabionError(`${transport.label}: ${asFailure(caught).reason}`);
    }
  }
}

module.exports = { CALLER, CLIENT_OPTIONS, Client };

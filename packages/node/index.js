// The client for gabiond's JSON endpoint. index.d.ts documents it.
'use strict';

const { checkOptions } = require('./options.js');
const protocol = require('./protocol.js');
const { Transport } = require('./transport.js');

/** @import * as api from './index.js' */

const { MISSING } = protocol;
const FAILURE_LOG_INTERVAL_MS = 10_000;
const MISTAKE_LOG_INTERVAL_MS = 600_000;
// Node runs a longer timer at once.
const MAX_TIMEOUT_MS = 2 ** 31 - 1;

/**
 * The calls of the allowed requests that `finish` has yet to end.
 * @type {WeakMap<api.Decision, protocol.Call>}
 */
const unfinished = new WeakMap();

/**
 * Returns a function that logs at most one warning in each interval, and counts the others.
 * @param {{ warn(message: string): void }} logger
 * @param {number} intervalMs
 * @returns {(message: string) => void}
 */
function throttled(logger, intervalMs) {
  let nextMs = -Infinity;
  let suppressed = 0;
  return (message) => {
    if (performance.now() < nextMs) {
      suppressed += 1;
      return;
    }
    nextMs = performance.now() + intervalMs;
    const more = suppressed ? ` (${suppressed} more since the last warning)` : '';
    suppressed = 0;
    logger.warn(`gabion: ${message}${more}`);
  };
}

/** @param {number} timeoutMs */
function checked(timeoutMs) {
  if (timeoutMs > 0 && timeoutMs <= MAX_TIMEOUT_MS) return timeoutMs;
  throw new RangeError(`a timeout must be from 1 to ${MAX_TIMEOUT_MS} ms, not ${timeoutMs}`);
}

/**
 * The error for a name with several addresses has a code, but no message.
 * @param {unknown} error
 */
function reasonOf(error) {
  const { message, code } = /** @type {NodeJS.ErrnoException} */ (error);
  return message || String(code);
}

/** @implements {api.Client} */
class Client {
  #url;
  #domain;
  #timeoutMs;
  #transport;
  #logFailure;
  #logUnmatched;
  #logObjects;

  /** @param {api.ClientOptions} options */
  constructor(options = {}) {
    checkOptions('new Client()', options, ['url', 'domain', 'timeoutMs', 'logger']);
    const { url, domain = 'api', timeoutMs = 1000, logger = console } = options;
    this.#url = url || process.env.GABIOND_URL || 'http://127.0.0.1:8080';
    this.#domain = domain;
    this.#timeoutMs = checked(timeoutMs);
    this.#transport = new Transport(this.#url);
    this.#logFailure = throttled(logger, FAILURE_LOG_INTERVAL_MS);
    this.#logUnmatched = throttled(logger, MISTAKE_LOG_INTERVAL_MS);
    this.#logObjects = throttled(logger, MISTAKE_LOG_INTERVAL_MS);
  }

  /**
   * @param {api.Descriptors} descriptors
   * @param {api.CheckOptions} options
   * @returns {Promise<api.Decision>}
   */
  async check(descriptors, options = {}) {
    checkOptions('check()', options, ['cost', 'timeoutMs']);
    const { cost = 1, timeoutMs = this.#timeoutMs } = options;
    const call = protocol.checkCall(descriptors, cost);
    checked(timeoutMs);
    if (call.length === 0) return { allowed: true, retryAfterMs: 0, headers: {} };
    try {
      return this.#decide(await this.#post(call, timeoutMs), call);
    } catch (error) {
      const reason = reasonOf(error);
      this.#logFailure(`no verdict from ${this.#url}, so requests are admitted: ${reason}`);
      return { allowed: true, retryAfterMs: 0, headers: {}, error: reason };
    }
  }

  /**
   * @param {api.Decision} decision
   * @param {api.Outcome} outcome
   */
  async finish(decision, outcome = {}) {
    checkOptions('finish()', outcome, ['cost', 'status', 'attributes']);
    const sent = unfinished.get(decision);
    if (!sent) return;
    const call = protocol.finishCall(sent, decision.slot, outcome);
    unfinished.delete(decision);
    if (call.length === 0) return;
    try {
      protocol.answerOf(await this.#post(call, this.#timeoutMs));
    } catch (error) {
      this.#logFailure(`${this.#url} did not confirm the end of a request: ${reasonOf(error)}`);
    }
  }

  close() {
    this.#transport.close();
  }

  /**
   * @param {protocol.Call} descriptors
   * @param {number} timeoutMs
   */
  #post(descriptors, timeoutMs) {
    return this.#transport.post(JSON.stringify({ domain: this.#domain, descriptors }), timeoutMs);
  }

  /**
   * @param {import('./transport.js').Reply} reply
   * @param {protocol.Call} call
   */
  #decide(reply, call) {
    const answer = protocol.answerOf(reply);
    const keys = protocol.unmatchedKeys(answer, call);
    if (keys) {
      this.#logUnmatched(
        `no rule of the domain '${this.#domain}' applied to the keys ${JSON.stringify(keys)}; ` +
          "if that is a mistake, gabiond's log names the nearest rule",
      );
    }
    // This is not an error, because a request's JSON body can supply such a value.
    const objects = protocol.objectKeys(call);
    if (objects.length > 0) {
      this.#logObjects(
        `the keys ${JSON.stringify(objects)} have objects as values, and all objects share one ` +
          'limit; pass an id instead',
      );
    }
    const decision = protocol.decisionOf(reply, answer);
    if (decision.allowed) unfinished.set(decision, call);
    return decision;
  }
}

module.exports = { Client, MISSING };

// Gets a call answered by one of several gabiond, and repeats it where that is safe.
'use strict';

const { setTimeout: sleep } = require('node:timers/promises');

const { Endpoint } = require('./endpoint.js');
const { asFailure } = require('./errors.js');

/** @import { Call } from './connection.js' */
/** @import { Place } from './endpoint.js' */
/** @import { Failure } from './errors.js' */
/** @import { Limits } from './limits.js' */
/**
 * @typedef {object} Terms
 * @property {Limits} [limits] The limits from code, if the call needs them.
 * @property {'repeat' | 'preview' | 'fail'} ifInDoubt What follows if it may have been counted.
 * @property {boolean} [isCutShort] Whether its timeout is too short to judge gabiond by.
 * @property {boolean} [isPreview] Is set once it has been repeated without counting.
 */

const RETRY_PAUSE_MS = 20;

class Transport {
  #endpoints;
  #timeoutMs;
  /** The index of the endpoint that answered last. */
  #current = 0;

  /**
   * @param {Place[]} places
   * @param {number} timeoutMs
   */
  constructor(places, timeoutMs) {
    this.#endpoints = places.map((place) => new Endpoint(place));
    this.#timeoutMs = timeoutMs;
    this.label = places.map((place) => place.label).join(', ');
  }

  /**
   * Resolves to the answer, or rejects with a Failure.
   * @param {Call & Terms} call
   * @returns {Promise<unknown>}
   */
  send(call) {
    const index = this.#current;
    const endpoint = this.#endpoints[index];
    const attempt = endpoint.silence ? Promise.reject(endpoint.silence) : attemptAt(endpoint, call);
    return attempt.catch((caught) => this.#retry(call, index, asFailure(caught)));
  }

  /**
   * Declares the limits to the current gabiond, if it is there.
   * @param {Limits} limits
   */
  declare(limits) {
    return this.#endpoints[this.#current].declare(limits, this.#timeoutMs);
  }

  close() {
    for (const endpoint of this.#endpoints) endpoint.close();
  }

  /**
   * Goes round the endpoints, with a pause after each round for as long as a restart may take.
   * @param {Call & Terms} call
   * @param {number} first The index of the endpoint that has failed.
   * @param {Failure} failure
   */
  async #retry(call, first, failure) {
    const endpoints = this.#endpoints;
    const deadlineMs = performance.now() + call.timeoutMs;
    const isTelling = !call.isCutShort;
    let mayBeRestarting = false;
    for (let index = first; ; ) {
      const failed = endpoints[index];
      if (failure.kind === 'refused' || failure.kind === 'unstarted') throw failure;
      if (failure.kind === 'unreachable') mayBeRestarting ||= !failed.isDown;
      else if (isTelling && failure !== failed.silence) failed.markSilent(failure, call.timeoutMs);
      if (failure.mayHaveCounted) prepareRepeat(call, failure);
      index = (index + 1) % endpoints.length;
      if (index === first) {
        if (!mayBeRestarting) throw failure;
        if (performance.now() >= deadlineMs) {
          for (const endpoint of endpoints) endpoint.isDown ||= isTelling;
          throw failure;
        }
        mayBeRestarting = false;
        await sleep(RETRY_PAUSE_MS);
      }
      try {
        if (endpoints[index].silence) throw endpoints[index].silence;
        const answer = await attemptAt(endpoints[index], call);
        this.#current = index;
        return answer;
      } catch (caught) {
        failure = asFailure(caught);
      }
    }
  }
}

/**
 * Makes a call that may have been counted safe to send again, or throws the failure.
 * @param {Call & Terms} call
 * @param {Failure} failure
 */
function prepareRepeat(call, failure) {
  if (call.ifInDoubt === 'fail') throw failure;
  if (call.ifInDoubt === 'repeat') return;
  call.body = { ...call.body, counts: false };
  call.isPreview = true;
}

/**
 * @param {Endpoint} endpoint
 * @param {Call & Terms} call
 */
function attemptAt(endpoint, call) {
  return call.limits ? attemptWithLimits(endpoint, call, call.limits) : endpoint.send(call);
}

/**
 * @param {Endpoint} endpoint
 * @param {Call} call
 * @param {Limits} limits
 */
async function attemptWithLimits(endpoint, call, limits) {
  if (endpoint.declaredCount === limits.count) {
    endpoint.renew(limits, call.timeoutMs);
    try {
      return await endpoint.send(call);
    } catch (caught) {
      // A gabiond that has restarted knows no limits from code.
      if (asFailure(caught).code !== 'unknown_rule') throw caught;
    }
  }
  await endpoint.declare(limits, call.timeoutMs);
  return endpoint.send(call);
}

module.exports = { Transport };

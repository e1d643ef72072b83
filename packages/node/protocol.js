// Writes the calls to `/json`, and reads the answers. It does no I/O.
'use strict';

const { inspect } = require('node:util');

/** @import { Decision, Descriptor, Descriptors, Outcome } from './index.js' */
/** @import { Reply } from './transport.js' */
/** @typedef {{ entries: { key: string, value: string }[], hitsAddend?: number }[]} Call */
/**
 * @typedef {object} Status
 * @property {string} code
 * @property {{ requestsPerUnit?: number }} [currentLimit]
 * @property {number} [limitRemaining]
 */
/**
 * @typedef {object} Answer
 * @property {string} overallCode
 * @property {Status[]} [statuses]
 * @property {{ key: string }[]} [responseHeadersToAdd]
 * @property {{ slot?: string, retry_after_ms?: number }} [dynamicMetadata]
 */

const MISSING = '(missing)';
// Replaces a value whose text does not identify it, such as a user object in place of its id.
const OBJECT = '(object)';

// gabiond refuses an oversized call or cost, and a refused call is admitted.
const TOO_LONG = '(too long)';
const MAX_VALUE_BYTES = 65_536;
const MAX_COST = Number.MAX_SAFE_INTEGER;

/** @param {unknown} value */
function textOf(value) {
  if (typeof value === 'function') return OBJECT;
  try {
    const text = String(value ?? '') || MISSING;
    return typeof value === 'object' && text.includes('[object ') ? OBJECT : text;
  } catch {
    // A parsed query has no toString method, and a parsed body can replace that method.
    return OBJECT;
  }
}

/** @param {Descriptor} descriptor */
function entriesOf(descriptor) {
  return Object.entries(descriptor).map(([key, value]) => {
    const text = textOf(value);
    return { key, value: Buffer.byteLength(text) > MAX_VALUE_BYTES ? TOO_LONG : text };
  });
}

/** @param {number} cost */
function hitsOf(cost) {
  if (typeof cost !== 'number' || !(cost >= 0)) {
    throw new RangeError(`a cost must be a number of at least 0, not ${inspect(cost)}`);
  }
  return Math.ceil(Math.min(cost, MAX_COST));
}

/**
 * The descriptors of the call that asks for a decision.
 * @param {Descriptors} descriptors
 * @param {number} cost
 * @returns {Call}
 */
function checkCall(descriptors, cost) {
  return [descriptors].flat().map((descriptor) => {
    if (Object.prototype.toString.call(descriptor) !== '[object Object]') {
      throw new TypeError('a descriptor must be a plain object such as { user: 42 }');
    }
    return { entries: entriesOf(descriptor), hitsAddend: hitsOf(cost) };
  });
}

/**
 * The descriptors of the call that ends a request; none if there is nothing to report.
 * @param {Call} checked
 * @param {string | undefined} slot
 * @param {Outcome} outcome
 * @returns {Call}
 */
function finishCall(checked, slot, { cost, status, attributes }) {
  const hits = cost === undefined ? {} : { hitsAddend: hitsOf(cost) };
  const outcome = status === undefined ? [] : entriesOf({ status });
  const call = [];
  if (slot) {
    const release = entriesOf({ gabion_slot: slot, ...attributes });
    call.push({ entries: [...release, ...outcome], ...hits });
  }
  if (status !== undefined) {
    for (const sent of checked) {
      call.push({ ...sent, entries: [...sent.entries, ...outcome], ...hits });
    }
  }
  return call;
}

/**
 * Throws unless the reply has a verdict.
 * @param {Reply} reply
 * @returns {Answer}
 */
function answerOf({ status, body }) {
  if ((status !== 200 && status !== 429) || !body.includes('"overallCode"')) {
    const reason = JSON.stringify(body.slice(0, 200).trim());
    throw new Error(`status ${status} ${reason}; check the URL and the call`);
  }
  return JSON.parse(body);
}

/**
 * Sorts denials first, and then by what remains.
 * @param {Status} a
 * @param {Status} b
 */
function byTightness(a, b) {
  const denialFirst = Number(a.code === 'OK') - Number(b.code === 'OK');
  return denialFirst || (a.limitRemaining ?? 0) - (b.limitRemaining ?? 0);
}

/**
 * @param {Reply} reply
 * @param {Answer} answer
 */
function decisionOf(reply, { statuses = [], responseHeadersToAdd = [], dynamicMetadata = {} }) {
  /** @type {Decision} */
  const decision = { allowed: reply.status === 200, retryAfterMs: 0, headers: {} };
  for (const { key } of responseHeadersToAdd) {
    const name = key.toLowerCase();
    // The reply's own copies are valid headers, unlike the copies in the body.
    const value = reply.headers[name];
    if (value !== undefined && !name.startsWith('content-')) decision.headers[name] = `${value}`;
  }
  const [tightest] = statuses.filter((status) => status.currentLimit).sort(byTightness);
  if (tightest) {
    decision.limit = tightest.currentLimit?.requestsPerUnit ?? 0;
    decision.remaining = tightest.limitRemaining ?? 0;
  }
  if (dynamicMetadata.slot) decision.slot = dynamicMetadata.slot;
  if (!decision.allowed) {
    const wholeSeconds = Number(decision.headers['retry-after'] ?? 1);
    decision.retryAfterMs = dynamicMetadata.retry_after_ms || wholeSeconds * 1000;
  }
  return decision;
}

/**
 * The keys whose values were replaced by OBJECT.
 * @param {Call} call
 */
function objectKeys(call) {
  const entries = call.flatMap((sent) => sent.entries);
  return entries.filter((entry) => entry.value === OBJECT).map((entry) => entry.key);
}

/**
 * The keys of the first descriptor to which no rule applied, not even a dry run.
 * @param {Answer} answer
 * @param {Call} call
 */
function unmatchedKeys({ overallCode, statuses = [] }, call) {
  if (overallCode !== 'OK') return undefined;
  const index = statuses.findIndex((status) => Object.keys(status).length === 1);
  return call[index]?.entries.map((entry) => entry.key);
}

module.exports = {
  MISSING,
  answerOf,
  checkCall,
  decisionOf,
  finishCall,
  objectKeys,
  unmatchedKeys,
};

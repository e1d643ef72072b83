// Makes the decisions that applications see.
'use strict';

/** @import { Decision } from './index.js' */
/**
 * gabiond's answer to `/check`.
 * @typedef {object} Verdict
 * @property {boolean} allowed
 * @property {string} [rule]
 * @property {number} [limit]
 * @property {number} [remaining]
 * @property {number} [reset]
 * @property {number} [retry_after_ms]
 * @property {Record<string, string>} headers
 * @property {{ status: number, content_type?: string, body?: string }} [denial]
 * @property {string} [slot]
 * @property {boolean} [awaits_status]
 * @property {boolean} [unmatched]
 */

/** @param {Verdict} verdict */
function decisionOf(verdict) {
  const { allowed, headers, denial } = verdict;
  /** @type {Decision} */
  const decision = { allowed, status: 200, retryAfterMs: 0, headers };
  if (verdict.rule !== undefined) {
    decision.rule = verdict.rule;
    decision.limit = verdict.limit;
    decision.remaining = verdict.remaining;
    decision.resetMs = (verdict.reset ?? 0) * 1000;
  }
  if (verdict.slot) decision.slot = verdict.slot;
  if (denial) {
    decision.status = denial.status;
    decision.retryAfterMs = verdict.retry_after_ms || Number(headers['retry-after'] ?? 1) * 1000;
    if (denial.body !== undefined) {
      decision.body = denial.body;
      decision.contentType = denial.content_type;
    }
  }
  return decision;
}

/**
 * The decision for a request that no limit concerns.
 * @returns {Decision}
 */
function unlimited() {
  return { allowed: true, status: 200, retryAfterMs: 0, headers: {} };
}

/**
 * @param {string} error
 * @param {boolean} isAllowed
 * @returns {Decision}
 */
function withoutVerdict(error, isAllowed) {
  if (isAllowed) return { ...unlimited(), error };
  const headers = { 'retry-after': '1' };
  return { allowed: false, status: 503, retryAfterMs: 1000, headers, error };
}

module.exports = { decisionOf, unlimited, withoutVerdict };

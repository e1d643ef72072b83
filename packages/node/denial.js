// The forms of a denial: a plain response, and an error for a framework's handlers.
'use strict';

const { STATUS_CODES } = require('node:http');

/** @import { Decision } from './index.js' */

const MISDIRECTED = 421;
const PLAIN_TEXT = 'text/plain; charset=utf-8';

/** @param {Decision} decision */
function contentOf({ status, body, contentType }) {
  return { body: body ?? `${STATUS_CODES[status] ?? 'Denied'}\n`, type: contentType ?? PLAIN_TEXT };
}

/** Has the fields by which Express, Fastify and Hono know an HTTP error. */
class RateLimitError extends Error {
  name = 'RateLimitError';
  expose = true;

  /** @param {Decision} decision */
  constructor(decision) {
    super(STATUS_CODES[decision.status]);
    this.status = decision.status;
    this.statusCode = decision.status;
    this.decision = decision;
  }

  getResponse() {
    return responseOf(this.decision);
  }
}

/** @param {Decision} decision */
function responseOf(decision) {
  const { body, type } = contentOf(decision);
  const headers = { ...decision.headers, 'content-type': type };
  return new Response(body, { status: decision.status, headers });
}

module.exports = { MISDIRECTED, RateLimitError, contentOf, responseOf };

// Applies a request's decisions to a response of node:http, for Express and Fastify.
'use strict';

const { CLIENT_LEFT } = require('./limits.js');
const { PASSAGE, Passage } = require('./passage.js');

/** @import { IncomingMessage, ServerResponse } from 'node:http' */
/** @import { Guard } from './guards.js' */
/** @import { Decision } from './index.js' */
/** @import { Exchange } from './passage.js' */

/**
 * Makes a method of the response call `before` first, which may change the arguments.
 * @param {ServerResponse} res
 * @param {'writeHead' | 'write' | 'end' | 'destroy'} name
 * @param {(parameters: unknown[]) => void} before
 */
function intercept(res, name, before) {
  const original = res[name];
  Reflect.set(res, name, (/** @type {unknown[]} */ ...parameters) => {
    before(parameters);
    return Reflect.apply(original, res, parameters);
  });
}

/**
 * Reports the status with the head, and releases the slots when the handler has ended. A handler
 * goes on working after a disconnect, and shows that it has ended by trying to answer.
 * @param {Passage} passage
 * @param {IncomingMessage} req
 * @param {ServerResponse} res
 */
function watch(passage, req, res) {
  const end = () => passage.end(res.statusCode);
  const endIfGone = () => {
    if (isGone(req, res)) end();
  };
  intercept(res, 'writeHead', ([status]) => passage.report(Number(status)));
  intercept(res, 'write', endIfGone);
  intercept(res, 'end', endIfGone);
  intercept(res, 'destroy', () => passage.end(res.headersSent ? res.statusCode : CLIENT_LEFT));
  res.on('finish', end).on('close', () => {
    if (res.headersSent || res.writableEnded) end();
  });
  passage.endWith(res);
}

/**
 * @param {IncomingMessage} req
 * @param {ServerResponse} res
 */
function isGone(req, res) {
  // A pipelined response does not hear of the disconnect.
  return res.closed || req.socket?.destroyed === true;
}

/** The part of an Exchange that needs no framework. */
class HttpExchange {
  /**
   * @param {IncomingMessage & { originalUrl?: string }} req
   * @param {ServerResponse} res
   */
  constructor(req, res) {
    this.req = req;
    this.res = res;
  }

  /** @param {string} name */
  header(name) {
    return /** @type {string | undefined} */ (this.req.headers[name]);
  }

  method() {
    return this.req.method ?? '';
  }

  path() {
    const target = this.req.originalUrl ?? this.req.url ?? '';
    // A request may name the scheme and the host too, and is routed without them.
    return /^(?:[a-z]+:\/\/[^/?#]*)?([^?#]*)/i.exec(target)?.[1] || '/';
  }

  hasLeft() {
    return this.res.headersSent || isGone(this.req, this.res);
  }
}

class HttpPassage extends Passage {
  /** @type {Decision | undefined} The decision whose headers the response has. */
  #shown;
  #isWatched = false;

  /**
   * Sets the headers, and watches the response if something must be reported.
   * @param {HttpExchange} exchange
   */
  applyTo({ req, res }) {
    const { tightest } = this;
    if (tightest && tightest !== this.#shown && !res.headersSent) {
      if (this.#shown) for (const name in this.#shown.headers) res.removeHeader(name);
      const { headers } = tightest;
      for (const name in headers) res.setHeader(name, headers[name]);
      this.#shown = tightest;
    }
    if ((this.holdsSlot || this.awaitsStatus) && !this.#isWatched) {
      this.#isWatched = true;
      watch(this, req, res);
    }
  }
}

/**
 * Checks a request, and calls `proceed` or `fail`.
 * @param {Guard[]} guards
 * @param {HttpExchange & Exchange} exchange
 * @param {(decision: Decision | undefined) => void} proceed Gets nothing if the client has left.
 * @param {(error: Error) => void} fail
 */
function admit(guards, exchange, proceed, fail) {
  const res = /** @type {ServerResponse & { [PASSAGE]?: HttpPassage }} */ (exchange.res);
  const passage = (res[PASSAGE] ??= new HttpPassage());
  const failSafely = (/** @type {unknown} */ error) => {
    // The frameworks take a false error for permission to go on.
    fail(/** @type {Error} */ (error) || new Error(`a limit's function threw ${error}`));
  };
  passage.admit(guards, exchange).then(
    (decision) => {
      try {
        passage.applyTo(exchange);
        proceed(decision);
      } catch (error) {
        failSafely(error);
      }
    },
    (error) => {
      passage.applyTo(exchange);
      failSafely(error);
    },
  );
}

/**
 * Keeps a denial's status if an error handler answers 500 to every error.
 * @param {ServerResponse} res
 * @param {number} status
 */
function keepStatus(res, status) {
  intercept(res, 'writeHead', (parameters) => {
    if (parameters[0] === 500) parameters[0] = status;
  });
}

module.exports = { HttpExchange, admit, keepStatus };

// The integration for Express 4 and 5. express.d.ts documents it.
'use strict';

const { plain } = require('./address.js');
const { CALLER, Client } = require('./client.js');
const { MISDIRECTED, RateLimitError, contentOf } = require('./denial.js');
const { descriptorGuard } = require('./guards.js');
const { HttpExchange, admit, keepStatus } = require('./http.js');
const { Application, BaseLimiter } = require('./limiter.js');
const { checkFunctions, checkOptions, checkRules } = require('./options.js');
const { isOwnCall } = require('./passage.js');

/** @import { NextFunction, Request, RequestHandler, Response } from 'express' */
/** @import * as api from './express.js' */
/** @import { Guard, Hook } from './guards.js' */
/** @import { Decision } from './index.js' */
/** @typedef {(req: Request, res: Response, decision: Decision, next: NextFunction) => void} Deny */

class ExpressExchange extends HttpExchange {
  get #request() {
    return /** @type {Request & { user?: { id?: unknown } }} */ (this.req);
  }

  /** @param {Hook} hook */
  apply(hook) {
    return hook(/** @type {never} */ (this.req), /** @type {never} */ (this.res));
  }

  route() {
    return this.#request.route?.path;
  }

  user() {
    return this.#request.user?.id;
  }

  address() {
    return this.#request.ip;
  }

  trustsAll() {
    return this.#request.app?.get('trust proxy') === true;
  }

  proxyAdvice() {
    return (
      "Name your proxies' addresses, or their number, and no others, as in " +
      "app.set('trust proxy', '10.0.0.0/8')"
    );
  }
}

/** @type {(req: Request, res: Response, decision: Decision) => void} */
function sendDenial(req, res, decision) {
  const { body, type } = contentOf(decision);
  res.status(decision.status).setHeader('content-type', type);
  res.send(Buffer.from(body));
}

/**
 * Answers a denial that no handler has taken, since Express would log it with its stack.
 * @param {unknown} error
 * @param {Request} req
 * @param {Response} res
 * @param {NextFunction} next
 */
function lastErrorHandler(error, req, res, next) {
  if (error instanceof RateLimitError && !res.headersSent) sendDenial(req, res, error.decision);
  else next(error);
}

/** @type {WeakSet<object>} */
const appsWithLastHandler = new WeakSet();

/** @type {Deny} */
function raiseDenial(req, res, decision, next) {
  if (decision.body !== undefined) return sendDenial(req, res, decision);
  // In a mounted application, the handler would come before those of its parent.
  let { app } = req;
  while ('parent' in app && app.parent) app = /** @type {typeof app} */ (app.parent);
  if (!appsWithLastHandler.has(app)) {
    appsWithLastHandler.add(app);
    app.use(lastErrorHandler);
  }
  keepStatus(res, decision.status);
  next(new RateLimitError(decision));
}

/**
 * @param {Guard[]} guards
 * @param {api.OnDenied | undefined} onDenied
 * @param {Deny} deny
 * @returns {RequestHandler}
 */
function middlewareOf(guards, onDenied, deny) {
  /** @type {(...parameters: Parameters<Deny>) => Promise<void>} */
  async function answerDenial(req, res, decision, next) {
    res.status(decision.status);
    if (onDenied && (await onDenied(req, res, decision)) !== false) return;
    deny(req, res, decision, next);
  }

  return function gabion(req, res, next) {
    const exchange = new ExpressExchange(req, res);
    if (isOwnCall(exchange)) return void res.status(MISDIRECTED).end();
    const proceed = (/** @type {Decision | undefined} */ decision) => {
      if (!decision) return;
      res.locals.gabion = decision;
      if (decision.allowed) next();
      else answerDenial(req, res, decision, next).catch((error) => next(error || new Error()));
    };
    admit(guards, exchange, proceed, next);
  };
}

class Limiter extends BaseLimiter {
  #application;
  #onDenied;

  /**
   * @param {string} name
   * @param {api.LimiterOptions} [options]
   */
  constructor(name, options) {
    const application = new Application(name, options, 'app.use(limiter.middleware())');
    super(application);
    this.#application = application;
    this.#onDenied = options?.onDenied;
  }

  middleware() {
    return middlewareOf(this.#application.applyToAll(), this.#onDenied, raiseDenial);
  }

  /**
   * @param {string | api.LimitOptions} rate
   * @param {api.LimitOptions} [options]
   */
  limit(rate, options) {
    return middlewareOf([this.#application.guardOf(rate, options)], this.#onDenied, raiseDenial);
  }
}

/** @type {typeof api.byAddress} */
function byAddress(req) {
  return { address: plain(req.ip) };
}

/** @param {api.RateLimitOptions} options */
function rateLimit(options = {}) {
  checkOptions('rateLimit()', options, ['key', 'cost', 'client', 'rules', 'onDenied']);
  const { key, cost, rules, onDenied, client = new Client() } = options;
  checkRules(rules);
  checkFunctions({ onDenied });
  const caller = Reflect.get(client, CALLER);
  if (!caller) throw new TypeError("client must be a Client of the package 'gabion'");
  const guard = descriptorGuard({ caller, domain: caller.domain, rules, key, cost });
  return middlewareOf([guard], onDenied, sendDenial);
}

module.exports = { Limiter, byAddress, rateLimit };

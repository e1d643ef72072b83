// The integration for handlers of standard Request objects, and Hono. fetch.d.ts documents it.
'use strict';

const { MISDIRECTED, RateLimitError, responseOf } = require('./denial.js');
const { Application, BaseLimiter } = require('./limiter.js');
const { CLIENT_LEFT } = require('./limits.js');
const { PASSAGE, Passage, isOwnCall } = require('./passage.js');
const { copyOf, watched, withHeaders } = require('./responses.js');

/** @import { IncomingMessage } from 'node:http' */
/** @import * as api from './fetch.js' */
/** @import { Guard, Hook } from './guards.js' */
/** @import { Decision } from './index.js' */
/** @typedef {{ [PASSAGE]?: Passage }} Holder */
/**
 * The part of Hono's context that is used here.
 * @typedef {object} Context
 * @property {{ raw: Request }} req
 * @property {Response} res
 * @property {unknown} env
 * @property {boolean} finalized
 * @property {(name: string) => { id?: unknown } | undefined} get
 * @property {(name: string, value: unknown) => void} set
 */

class FetchExchange {
  #parameters;
  #socket;
  #context;

  /**
   * @param {Request} request
   * @param {unknown[]} parameters Those of `key` and `cost`.
   * @param {unknown} env Has the request of node:http under Hono's server for Node.
   * @param {Context} [context]
   */
  constructor(request, parameters, env, context) {
    this.request = request;
    this.#parameters = /** @type {never[]} */ (parameters);
    const bindings = /** @type {{ incoming?: IncomingMessage } | undefined} */ (env);
    this.#socket = bindings?.incoming?.socket;
    this.#context = context;
  }

  /** @param {Hook} hook */
  apply(hook) {
    return hook(...this.#parameters);
  }

  /** @param {string} name */
  header(name) {
    return this.request.headers.get(name) ?? undefined;
  }

  method() {
    return this.request.method;
  }

  path() {
    return new URL(this.request.url).pathname;
  }

  // Hono shows the route only through its own module, which `key` can import.
  route() {
    return undefined;
  }

  user() {
    return this.#context?.get('user')?.id;
  }

  address() {
    return this.#socket?.remoteAddress;
  }

  trustsAll() {
    return false;
  }

  proxyAdvice() {
    return (
      'State how many proxies append to X-Forwarded-For, as in ' +
      'new Limiter(name, { proxies: 1 }), or give the limit a key'
    );
  }

  hasLeft() {
    return this.#socket ? this.#socket.destroyed : this.request.signal.aborted;
  }
}

/**
 * Sees a request through. The outermost limit of a request ends it.
 * @param {Guard[]} guards
 * @param {FetchExchange} exchange
 * @param {Holder[]} holders The objects at which an inner limit looks for the Passage.
 * @param {(decision: Decision) => Promise<Response | undefined>} respond
 */
async function serve(guards, exchange, holders, respond) {
  if (isOwnCall(exchange)) return new Response(null, { status: MISDIRECTED });
  const outer = holders.find((holder) => holder[PASSAGE])?.[PASSAGE];
  const passage = outer ?? new Passage();
  for (const holder of holders) holder[PASSAGE] = passage;
  try {
    const decision = await passage.admit(guards, exchange);
    if (!decision) return new Response(null, { status: CLIENT_LEFT });
    const answer = await respond(decision);
    if (!answer) {
      if (!outer) passage.end(500);
      return answer;
    }
    const response = withHeaders(answer, passage.tightest?.headers);
    return outer ? response : watched(passage, exchange.request, response);
  } catch (error) {
    const status = /** @type {{ status?: unknown } | undefined} */ (error)?.status;
    if (!outer) passage.end(/^[45]\d\d$/.test(String(status)) ? Number(status) : 500);
    throw error;
  } finally {
    // A test may send the same Request again.
    if (!outer) for (const holder of holders) holder[PASSAGE] = undefined;
  }
}

/**
 * Gives the response of Hono's `onError` the denial's headers, and its status in place of 500.
 * Such a handler usually answers 500 to all but Hono's own class of errors.
 * @param {Context} context
 * @param {Decision} denial
 */
function keepDenial(context, denial) {
  const prototype = Object.getPrototypeOf(context);
  Object.defineProperty(context, 'res', {
    configurable: true,
    get: () => Reflect.get(prototype, 'res', context),
    set(response) {
      Reflect.deleteProperty(context, 'res');
      const isGeneric = response?.status === 500;
      const answer = isGeneric ? copyOf(response, response.body, denial.status) : response;
      context.res = answer && withHeaders(answer, denial.headers);
    },
  });
}

/**
 * @param {Guard[]} guards
 * @param {Hook | undefined} onDenied
 */
function wrapperOf(guards, onDenied) {
  /** @type {(input: unknown, denial: Decision) => Promise<Response | undefined>} */
  const ownAnswer = async (input, denial) => {
    const answer = await onDenied?.(/** @type {never} */ (input), /** @type {never} */ (denial));
    return /** @type {Response | undefined} */ (answer || undefined);
  };

  /** @param {(request: Request, ...rest: unknown[]) => Response | Promise<Response>} handler */
  const wrap = (handler) => {
    return (/** @type {Request & Holder} */ request, /** @type {unknown[]} */ ...rest) => {
      const exchange = new FetchExchange(request, [request, ...rest], rest[0]);
      return serve(guards, exchange, [request], async (decision) => {
        if (decision.allowed) return handler(request, ...rest);
        return (await ownAnswer(request, decision)) ?? responseOf(decision);
      });
    };
  };

  /** @type {(context: Context & Holder, next: () => Promise<void>) => Promise<unknown>} */
  const middleware = async (context, next) => {
    const request = /** @type {Request & Holder} */ (context.req.raw);
    const exchange = new FetchExchange(request, [context], context.env, context);
    const response = await serve(guards, exchange, [context, request], async (decision) => {
      context.set('gabion', decision);
      if (decision.allowed) {
        await next();
        return context.finalized ? context.res : undefined;
      }
      const answer = await ownAnswer(context, decision);
      if (answer || decision.body !== undefined) return answer ?? responseOf(decision);
      keepDenial(context, decision);
      throw new RateLimitError(decision);
    });
    if (!response || !context.finalized) return response;
    if (response === context.res) return undefined;
    // Hono would copy the former response's headers over those of the new response.
    Reflect.set(context, 'res', undefined);
    context.res = response;
    return undefined;
  };

  return Object.assign(wrap, { middleware });
}

class Limiter extends BaseLimiter {
  #application;
  #onDenied;

  /**
   * @param {string} name
   * @param {api.LimiterOptions} [options]
   */
  constructor(name, options) {
    const usage = 'app.use(limiter.middleware()) or limiter.wrap(handler)';
    const application = new Application(name, options, usage);
    super(application);
    this.#application = application;
    this.#onDenied = options?.onDenied;
  }

  /** @param {Parameters<ReturnType<typeof wrapperOf>>[0]} handler */
  wrap(handler) {
    return wrapperOf(this.#application.applyToAll(), this.#onDenied)(handler);
  }

  middleware() {
    return wrapperOf(this.#application.applyToAll(), this.#onDenied).middleware;
  }

  /**
   * @param {string | api.LimitOptions} rate
   * @param {api.LimitOptions} [options]
   */
  limit(rate, options) {
    const stated = typeof rate === 'object' ? rate : options;
    // Numbers in default names would depend on the order in which a worker loads its routes.
    if (stated?.name === undefined && stated?.rules === undefined) {
      throw new TypeError("this limit needs a name, as in limit('5/minute', { name: 'login' })");
    }
    return wrapperOf([this.#application.guardOf(rate, options)], this.#onDenied);
  }
}

/** @type {typeof api.decisionOf} */
function decisionOf(request) {
  return /** @type {Holder} */ (request)[PASSAGE]?.current;
}

module.exports = { Limiter, decisionOf };

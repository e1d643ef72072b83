// The integration for Fastify. fastify.d.ts documents it.
'use strict';

const { MISDIRECTED, RateLimitError, contentOf } = require('./denial.js');
const { hookOf, skipLimits } = require('./fastify-routes.js');
const { lenient } = require('./guards.js');
const { HttpExchange, admit, keepStatus } = require('./http.js');
const { Application, BaseLimiter } = require('./limiter.js');
const { isOwnCall } = require('./passage.js');

/** @import { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify' */
/** @import * as api from './fastify.js' */
/** @import { Done, Step } from './fastify-routes.js' */
/** @import { Guard, Hook } from './guards.js' */
/** @import { Decision } from './index.js' */

// A sender that no operator trusts, and the client that it claims to forward.
const STRANGER = '203.0.113.1';
const CLAIMED = '203.0.113.2';
// They belong to the response that a denial replaces, or tell whether a password was right.
const OWN_HEADERS = [
  'content-encoding',
  'content-length',
  'content-type',
  'etag',
  'location',
  'set-cookie',
  'www-authenticate',
];
/** @type {WeakMap<FastifyInstance, boolean>} */
const trustingServers = new WeakMap();

/**
 * Fastify does not show its option `trustProxy`, so this asks whom it would believe.
 * @param {FastifyRequest} request
 */
function believesStrangers(request) {
  const socket = { remoteAddress: STRANGER };
  const raw = { socket, connection: socket, headers: { 'x-forwarded-for': CLAIMED } };
  return Object.create(request, { raw: { value: raw } }).ip === CLAIMED;
}

class FastifyExchange extends HttpExchange {
  #request;
  #reply;

  /**
   * @param {FastifyRequest & { user?: { id?: unknown } }} request
   * @param {FastifyReply} reply
   */
  constructor(request, reply) {
    super(request.raw, reply.raw);
    this.#request = request;
    this.#reply = reply;
  }

  /** @param {Hook} hook */
  apply(hook) {
    return hook(/** @type {never} */ (this.#request), /** @type {never} */ (this.#reply));
  }

  route() {
    return this.#request.routeOptions.url;
  }

  user() {
    return this.#request.user?.id;
  }

  address() {
    return this.#request.ip;
  }

  trustsAll() {
    const request = this.#request;
    return trustingServers.getOrInsertComputed(request.server, () => believesStrangers(request));
  }

  proxyAdvice() {
    return "Name your proxies' addresses, and no others: Fastify({ trustProxy: '10.0.0.0/8' })";
  }
}

/**
 * @param {Guard[]} guards
 * @param {api.OnDenied | undefined} onDenied
 * @returns {Step}
 */
function stepOf(guards, onDenied) {
  const lenientGuards = guards.map(lenient);

  /** @type {(request: FastifyRequest, reply: FastifyReply, denial: Decision) => Promise<void>} */
  async function answerDenial(request, reply, denial) {
    skipLimits(request);
    for (const name of OWN_HEADERS) reply.removeHeader(name);
    reply.code(denial.status);
    if (onDenied && (await onDenied(request, reply, denial)) !== false) return;
    if (denial.body === undefined) {
      keepStatus(reply.raw, denial.status);
      throw new RateLimitError(denial);
    }
    const { body, type } = contentOf(denial);
    reply.header('content-type', type).send(Buffer.from(body));
  }

  /** @type {(request: FastifyRequest, reply: FastifyReply, done: Done) => void} */
  function run(request, reply, done) {
    const exchange = new FastifyExchange(request, reply);
    if (isOwnCall(exchange)) {
      skipLimits(request);
      return void reply.code(MISDIRECTED).send();
    }
    const proceed = (/** @type {Decision | undefined} */ decision) => {
      if (!decision) return;
      request.gabion = decision;
      if (decision.allowed) return done();
      answerDenial(request, reply, decision).catch((error) => done(error || new Error()));
    };
    admit(guards, exchange, proceed, done);
  }

  /** @type {Step['runAtEnd']} */
  function runAtEnd(request, reply, done, discard) {
    const proceed = (/** @type {Decision | undefined} */ decision) => {
      if (decision) request.gabion = decision;
      if (!decision || decision.allowed) return done();
      discard();
      answerDenial(request, reply, decision).catch((error) => {
        reply.send(error instanceof Error ? error : new Error(String(error)));
      });
    };
    admit(lenientGuards, new FastifyExchange(request, reply), proceed, done);
  }

  return { isLate: guards.some(isLate), run, runAtEnd };
}

/**
 * Whether a check may depend on a hook that signs the user in.
 * @param {Guard} guard
 */
function isLate({ key, cost, readsUser }) {
  return key !== undefined || typeof cost === 'function' || readsUser === true;
}

class Limiter extends BaseLimiter {
  #application;
  #onDenied;

  /**
   * @param {string} name
   * @param {api.LimiterOptions} [options]
   */
  constructor(name, options) {
    const application = new Application(name, options, 'app.register(limiter.plugin)');
    super(application);
    this.#application = application;
    this.#onDenied = options?.onDenied;
    /** @type {(app: FastifyInstance) => Promise<void>} */
    const plugin = async (app) => {
      const guards = application.applyToAll();
      const late = guards.filter(isLate);
      const early = guards.filter((guard) => !isLate(guard));
      app.addHook('onRequest', hookOf(stepOf(early, this.#onDenied)));
      if (late.length > 0) app.addHook('onRequest', hookOf(stepOf(late, this.#onDenied)));
    };
    // The hooks then apply to the routes of whoever registers the plugin.
    this.plugin = Object.assign(plugin, {
      [Symbol.for('skip-override')]: true,
      [Symbol.for('fastify.display-name')]: 'gabion',
    });
  }

  /**
   * @param {string | api.LimitOptions} rate
   * @param {api.LimitOptions} [options]
   */
  limit(rate, options) {
    return hookOf(stepOf([this.#application.guardOf(rate, options)], this.#onDenied));
  }
}

module.exports = { Limiter };

// The integration for Fastify. fastify.d.ts documents it.
'use strict';

const { MISDIRECTED, RateLimitError, contentOf } = require('./denial.js');
const { HttpExchange, admit, keepStatus } = require('./http.js');
const { Application, BaseLimiter } = require('./limiter.js');
const { isOwnCall } = require('./passage.js');

/** @import { FastifyInstance, FastifyReply, FastifyRequest } from 'fastify' */
/** @import * as api from './fastify.js' */
/** @import { Guard, Hook } from './guards.js' */
/** @import { Decision } from './index.js' */

// A sender that no operator trusts, and the client that it claims to forward.
const STRANGER = '203.0.113.1';
const CLAIMED = '203.0.113.2';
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
 * @returns {(request: FastifyRequest, reply: FastifyReply, done: (error?: Error) => void) => void}
 */
function hookOf(guards, onDenied) {
  /** @type {(request: FastifyRequest, reply: FastifyReply, denial: Decision) => Promise<void>} */
  async function answerDenial(request, reply, denial) {
    reply.code(denial.status);
    if (onDenied && (await onDenied(request, reply, denial)) !== false) return;
    if (denial.body === undefined) {
      keepStatus(reply.raw, denial.status);
      throw new RateLimitError(denial);
    }
    const { body, type } = contentOf(denial);
    reply.header('content-type', type).send(Buffer.from(body));
  }

  // A hook that does not call `done` ends the request's way to its handler.
  return function gabion(request, reply, done) {
    const exchange = new FastifyExchange(request, reply);
    if (isOwnCall(exchange)) return void reply.code(MISDIRECTED).send();
    const proceed = (/** @type {Decision | undefined} */ decision) => {
      if (!decision) return;
      request.gabion = decision;
      if (decision.allowed) done();
      else answerDenial(request, reply, decision).catch((error) => done(error || new Error()));
    };
    admit(guards, exchange, proceed, done);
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
    const application = new Application(name, options);
    super(application);
    this.#application = application;
    this.#onDenied = options?.onDenied;
    const limit = hookOf(application.guards, this.#onDenied);
    /** @type {(app: FastifyInstance, options: api.PluginOptions) => Promise<void>} */
    const plugin = async (app, { hook = 'onRequest' }) => {
      app.addHook(/** @type {'onRequest'} */ (hook), limit);
    };
    // The hook then applies to the routes of whoever registers the plugin.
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
    return hookOf([this.#application.guardOf(rate, options)], this.#onDenied);
  }
}

module.exports = { Limiter };

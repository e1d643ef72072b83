// Runs the limits of a Fastify route that wait for its hooks, and those that a hook has cut off.
//
// Fastify has no public way to do so: `onRoute` needs a plugin, and misses the routes that are
// added before that plugin has loaded. So this file uses Fastify's private lists of hooks.
'use strict';

/** @import { FastifyReply, FastifyRequest } from 'fastify' */
/** @typedef {(error?: Error) => void} Done */
/** @typedef {(request: FastifyRequest, reply: FastifyReply, done: Done) => void} LimitHook */
/**
 * The limits of one hook. `run` and `runAtEnd` do not call `done` after answering with a denial.
 * @typedef {object} Step
 * @property {boolean} isLate Whether it needs what the route's hooks find out.
 * @property {LimitHook} run
 * @property {(request: FastifyRequest, reply: FastifyReply, done: Done,
 *   discard: () => void) => void} runAtEnd Calls `discard` before it replaces the response.
 */
/** @typedef {{ steps: Step[], isAnswered: boolean }} Progress The steps that have not run. */
/** @typedef {FastifyRequest & { [PROGRESS]?: Progress }} Request */
/** @typedef {Record<string, object[] | null>} Hooks */

const PROGRESS = Symbol('gabion.progress');
const STAGES = ['onRequest', 'preParsing', 'preValidation', 'preHandler'];
/** @type {WeakMap<object, Step>} */
const stepsOfHooks = new WeakMap();
/** @type {WeakMap<Hooks, Step[]>} */
const stepsOfRoutes = new WeakMap();
/** @type {symbol | undefined} */
let routeKey;

/**
 * @param {object} holder
 * @param {string} name
 */
function findKey(holder, name) {
  return Object.getOwnPropertySymbols(holder).find((key) => key.description === `fastify.${name}`);
}

/**
 * @param {object} holder
 * @param {string} name
 */
function keyOf(holder, name) {
  const key = findKey(holder, name);
  if (!key) throw new Error(`gabion does not support this version of Fastify, without its ${name}`);
  return key;
}

/** @param {Hooks} route */
function prepareRoute(route) {
  const hooks = STAGES.flatMap((stage) => route[stage] ?? []);
  const steps = [...new Set(hooks.flatMap((hook) => stepsOfHooks.get(hook) ?? []))];
  // Fastify may be going through this very list.
  if (steps.length > 0) (route.preHandler ??= []).push(beforeHandler);
  return steps;
}

/** @param {Request} request */
function progressOf(request) {
  if (request[PROGRESS]) return request[PROGRESS];
  // Each copy of Fastify has its own symbols.
  if (!routeKey || !(routeKey in request)) routeKey = keyOf(request, 'context');
  const steps = stepsOfRoutes.getOrInsertComputed(Reflect.get(request, routeKey), prepareRoute);
  return (request[PROGRESS] = { steps: [...steps], isAnswered: false });
}

/**
 * Leaves out the limits that a request has not met.
 * @param {FastifyRequest} request
 */
function skipLimits(request) {
  progressOf(request).steps.length = 0;
}

/** @type {LimitHook} */
function beforeHandler(request, reply, done) {
  const { steps, isAnswered } = progressOf(request);
  if (isAnswered) return;
  const step = steps.shift();
  if (!step) return done();
  step.run(request, reply, (error) => (error ? done(error) : beforeHandler(request, reply, done)));
}

/** @type {(request: FastifyRequest, reply: FastifyReply, payload: unknown, done: Done) => void} */
function beforeSend(request, reply, payload, done) {
  const progress = progressOf(request);
  if (progress.steps.length === 0) return done();
  const steps = progress.steps.splice(0);
  const isPreflight =
    request.method === 'OPTIONS' && 'access-control-request-method' in request.headers;
  // CORS has answered it, as it would before the limits in Express.
  if (isPreflight && reply.statusCode < 300) return done();
  progress.isAnswered = true;
  // Otherwise Fastify would go on after an async hook that has answered without returning `reply`.
  Object.defineProperty(reply, 'sent', { value: true, configurable: true });
  const discard = () => {
    Reflect.deleteProperty(reply, 'sent');
    /** @type {{ destroy?: () => void } | undefined} */ (payload)?.destroy?.();
    // The denial must reach the same error handler whether or not a hook has thrown.
    const nextErrorHandler = findKey(reply, 'reply.nextErrorHandler');
    if (nextErrorHandler) Reflect.set(reply, nextErrorHandler, undefined);
  };
  const next = () => {
    const step = steps.shift();
    if (step) return step.runAtEnd(request, reply, next, discard);
    Reflect.deleteProperty(reply, 'sent');
    done();
  };
  next();
}

/**
 * The hook that stands for a step among a route's hooks.
 * @param {Step} step
 */
function hookOf(step) {
  /** @type {LimitHook} */
  function gabion(request, reply, done) {
    const { steps } = progressOf(request);
    const index = steps.indexOf(step);
    // A hook that the application calls from one of its own is not in the list, and runs at once.
    if (index >= 0 && step.isLate) return done();
    if (index >= 0) steps.splice(index, 1);
    step.run(request, reply, done);
  }
  // Fastify binds a route's hooks to its instance, just before it collects those for `onSend`.
  const bind = (/** @type {object} */ instance) => {
    const { onSend } = Reflect.get(instance, keyOf(instance, 'hooks'));
    if (!onSend.includes(beforeSend)) onSend.unshift(beforeSend);
    return gabion;
  };
  stepsOfHooks.set(gabion, step);
  return Object.assign(gabion, { bind });
}

module.exports = { hookOf, skipLimits };

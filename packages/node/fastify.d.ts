// The types of the integration for Fastify.

import type { FastifyPluginAsync, FastifyReply, FastifyRequest } from 'fastify';
import type * as core from './index.js';

declare module 'fastify' {
  interface FastifyRequest {
    /** Set once the request has passed a limit. */
    gabion?: core.Decision;
  }
}

type Arguments = [request: FastifyRequest, reply: FastifyReply];

/**
 * For `onRequest` or `preHandler`. It takes plain objects, and so fits a route of any type.
 * With `rules`, or a function for `key` or `cost`, it runs after all other hooks of its route.
 * If a hook answers first, the limit runs then, and its denial replaces that answer.
 */
export type LimitHook = (request: object, reply: object, done: (error?: Error) => void) => void;

/** Sends the response to a denied request, or returns `false` to leave that to the Limiter. */
export type OnDenied = (
  request: FastifyRequest,
  reply: FastifyReply,
  decision: core.Decision,
) => unknown;

export interface LimiterOptions extends core.LimiterOptions<Arguments> {
  onDenied?: OnDenied;
}

export type LimitOptions = core.LimitOptions<Arguments>;

/**
 * Limits that all workers share. The name selects the application's counts.
 * A denial goes to the error handler, and handlers find the decision in `request.gabion`.
 */
export class Limiter {
  constructor(name: string, options?: LimiterOptions);
  /** A client on the same gabiond. It takes a plain key for a limit from code. */
  readonly client: core.Client<core.Descriptors | core.Key>;
  /** Applies `default` and `policy`. Register it after CORS. */
  readonly plugin: FastifyPluginAsync;
  /** Limits a route, such as to `5/minute` or `5/minute;100/day`. It works without the plugin. */
  limit(rate: string, options?: LimitOptions): LimitHook;
  limit(options: LimitOptions): LimitHook;
}

export {};

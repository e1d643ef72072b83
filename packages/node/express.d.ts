// The types of the integration for Express.

import type { NextFunction, Request, Response } from 'express';
import type * as core from './index.js';

type Arguments = [req: Request, res: Response];

/** Its `req` and `res` are plain objects, so that it does not decide a route's parameter types. */
export type Middleware = (req: object, res: object, next: NextFunction) => void;

/** Sends the response to a denied request, or returns `false` to leave that to the middleware. */
export type OnDenied = (req: Request, res: Response, decision: core.Decision) => unknown;

export interface LimiterOptions extends core.LimiterOptions<Arguments> {
  onDenied?: OnDenied;
}

export type LimitOptions = core.LimitOptions<Arguments>;

/**
 * Limits that all workers share. The name selects the application's counts.
 * A denial goes to the error handlers, and handlers find the decision in `res.locals.gabion`.
 */
export class Limiter {
  constructor(name: string, options?: LimiterOptions);
  /** A client on the same gabiond. It takes a plain key for a limit from code. */
  readonly client: core.Client<core.Descriptors | core.Key>;
  /** Applies `default` and `policy`. Add it after CORS and authentication. */
  middleware(): Middleware;
  /** Limits a route, such as to `5/minute` or `5/minute;100/day`. */
  limit(rate: string, options?: LimitOptions): Middleware;
  limit(options: LimitOptions): Middleware;
}

export interface RateLimitOptions {
  /** Makes a request's descriptors; `byAddress` by default. An empty array skips the request. */
  key?: (...request: Arguments) => core.Descriptors | PromiseLike<core.Descriptors>;
  /** A request's hits; 1 by default. */
  cost?: core.Cost<Arguments>;
  /** The only rules to apply. */
  rules?: readonly string[];
  onDenied?: OnDenied;
  client?: core.Client;
}

/** `{ address: req.ip }`, without a port or `::ffff:`. It follows the setting `trust proxy`. */
export function byAddress(req: { ip?: string }): { address: string | undefined };

/**
 * Checks requests against the rules of a gabiond that you run, and answers the denied requests.
 * Handlers find the decision in `res.locals.gabion`.
 */
export function rateLimit(options?: RateLimitOptions): Middleware;

export {};

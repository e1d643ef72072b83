// The types of the integration for handlers of standard Request objects, and for Hono.

import type * as core from './index.js';

type Answer = Response | PromiseLike<Response>;

/** Middleware for Hono. A denial goes to `onError`, and the decision is `c.get('gabion')`. */
export type Middleware = (context: object, next: () => Promise<void>) => Promise<Response | void>;

/** Wraps a handler, such as a route of Next.js or Hono's `app.fetch`. */
export type Wrap = <R extends Request = Request, Rest extends unknown[] = []>(
  handler: (request: R, ...rest: Rest) => Answer,
) => (request: R, ...rest: Rest) => Promise<Response>;

export type Limit = Wrap & { middleware: Middleware };

/** `Input` is what `key`, `cost` and `onDenied` get: the Request, or in middleware the context. */
export interface LimiterOptions<Input = Request> extends core.LimiterOptions<[input: Input]> {
  /** Returns the response to a denied request, or nothing to leave that to the Limiter. */
  onDenied?: (
    input: Input,
    decision: core.Decision,
  ) => Response | void | PromiseLike<Response | void>;
}

/** A limit needs a name, because a server may load its routes in any order. */
export type LimitOptions<Input = Request> = core.LimitOptions<[input: Input]> &
  ({ name: string } | { rules: readonly string[] });

/** Limits that all workers share. The name selects the application's counts. */
export class Limiter<Input = Request> {
  constructor(name: string, options?: LimiterOptions<Input>);
  /** A client on the same gabiond. It takes a plain key for a limit from code. */
  readonly client: core.Client<core.Descriptors | core.Key>;
  /** Applies `default` and `policy` to a handler. */
  wrap: Wrap;
  /** Applies `default` and `policy` in Hono. Add it after CORS and authentication. */
  middleware(): Middleware;
  /** Limits a route, such as to `5/minute` or `5/minute;100/day`. */
  limit<Own = Input>(rate: string, options: LimitOptions<Own>): Limit;
  limit<Own = Input>(options: LimitOptions<Own>): Limit;
}

/** The decision for a request whose wrapped handler is running. */
export function decisionOf(request: Request): core.Decision | undefined;

export {};

// The types of the client, and of the Limiter that needs no framework.

/** The attributes of one request, as a plain object such as `{ user: 42 }`. */
export type Descriptor = object;
export type Descriptors = Descriptor | readonly Descriptor[];

type Value = string | number | bigint | boolean;
/** Whom a limit from code counts. A list of values is one key. */
export type Key = Value | null | undefined | readonly (Value | null | undefined)[];

/** Replaces `null`, `undefined` and empty text, for which gabiond can skip a rule. */
export const MISSING: string;

/** Comes from `usage`, `reset` and `wait`, and from a Limiter whose configuration is wrong. */
export class GabionError extends Error {}

/** gabiond's answer for one request. */
export interface Decision {
  allowed: boolean;
  /** The status to answer with: 200 if allowed, else 429, or 503 under `onError: 'deny'`. */
  status: number;
  /** The rule that denied or has the least left. It and its figures are absent if none applied. */
  rule?: string;
  limit?: number;
  remaining?: number;
  /** Milliseconds until the verdict can change. */
  resetMs?: number;
  /** Milliseconds until a denied request can pass. */
  retryAfterMs: number;
  /** The headers for your own response, with names in lower case. */
  headers: Record<string, string>;
  /** Set if the rule that denied has a body. */
  body?: string;
  contentType?: string;
  /** Set if the request holds a slot or a reservation, which `finish` releases. */
  slot?: string;
  /** Set if gabiond gave no verdict, so that `onError` decided. */
  error?: string;
}

/** What a framework's error handler gets for a denial. */
export interface RateLimitError extends Error {
  name: 'RateLimitError';
  status: number;
  statusCode: number;
  decision: Decision;
}

export interface ClientOptions {
  /**
   * gabiond's `json_bind`, as `http://HOST:PORT`, `https://HOST:PORT` or `unix:PATH`, or several to
   * try in turn. It defaults to $GABIOND_URL. Without that, a Limiter runs its own gabiond, and a
   * Client asks the address that `gabiond init` writes.
   */
  url?: string | readonly string[];
  /** The domain of the policy's rules; `api` by default. */
  domain?: string;
  /**
   * How long gabiond may be silent or unreachable; 1,000 by default. If it is set, it is also the
   * longest wait in a rule's queue.
   */
  timeoutMs?: number;
  /** What happens to a request without a verdict; `allow` by default. */
  onError?: 'allow' | 'deny';
  /** The admin token, for `reset`; by default the first line of the file $GABION_TOKEN_FILE. */
  token?: string;
  /** Gets the warnings; `console` by default. */
  logger?: { warn(message: string): void };
}

export interface WaitOptions {
  /** The hits to charge, or the estimate under a rule with `reserve`; 1 by default. */
  cost?: number;
  /** The only rules to apply. A Limiter's client also takes the names of limits from code. */
  rules?: readonly string[];
  /** The longest wait; unlimited by default. */
  timeoutMs?: number;
}

export interface CheckOptions extends WaitOptions {
  /** Replaces the client's timeout for this call. */
  timeoutMs?: number;
  /** Promises to pass the response's status to `finish`. */
  willReport?: boolean;
}

export interface Outcome {
  /** Replaces the estimate of a rule with `reserve`. */
  cost?: number;
  /** The response's status, for a rule with `charge`. */
  status?: number;
  /** For a rule with a price. */
  attributes?: Descriptor;
}

/** A figure is null if the rule has none. */
export interface Usage {
  used: number | null;
  limit: number | null;
  remaining: number | null;
  resetMs: number | null;
}

/**
 * Asks gabiond over one kept connection, which does not keep the process alive.
 * `Subject` is what its methods take to tell requests apart.
 */
export class Client<Subject = Descriptors> {
  constructor(options?: ClientOptions);
  /** Charges a request, unless a rule denies it. Without a verdict, `onError` decides. */
  check(subject: NoInfer<Subject>, options?: CheckOptions): Promise<Decision>;
  /** Ends an allowed request. It releases the slot once, and reports the status once. */
  finish(decision: Decision, outcome?: Outcome): Promise<void>;
  /** Reads how much of a rule a key has used. */
  usage(rule: string, subject: NoInfer<Subject>): Promise<Usage>;
  /** Forgets a key's counts under a rule, and tells whether it had any. */
  reset(rule: string, subject: NoInfer<Subject>): Promise<boolean>;
  /**
   * Resolves once it is the call's turn, and never without a verdict. It rejects if the cost can
   * never fit, no rule applies, or its timeout passes.
   */
  wait(subject: NoInfer<Subject>, options?: WaitOptions): Promise<Decision>;
  /** Closes the connections. A later call opens a new connection. */
  close(): void;
}

/**
 * Returns the key of a limit from code, or further attributes for a policy. Without a value, the
 * request counts by its address. An empty list skips the check, unless it has `statuses`.
 */
export type KeyFunction<Request extends unknown[]> = (
  ...request: Request
) => Key | Descriptors | PromiseLike<Key | Descriptors>;

export type Cost<Request extends unknown[]> =
  | number
  | ((...request: Request) => number | PromiseLike<number>);

/** `Request` is the list of arguments that the framework passes to `key` and `cost`. */
export interface LimiterOptions<Request extends unknown[] = never[]> extends ClientOptions {
  /** One limit for all routes together, besides their own, such as `100/minute`. */
  default?: string;
  /** A policy file, against which every request is checked. With a URL, it is not loaded. */
  policy?: string | URL;
  /** The key of every limit that has none of its own. */
  key?: KeyFunction<Request>;
  /** How many proxies append to X-Forwarded-For, for a framework without such a setting. */
  proxies?: number;
  /** `false` admits everything without a call. */
  enabled?: boolean;
}

export interface LimitOptions<Request extends unknown[] = never[]> {
  /** Its name in the console; by default such as `5-per-minute`. Equal names share their counts. */
  name?: string;
  /** Whom to count; by default the Limiter's key, or else the client's address. */
  key?: KeyFunction<Request>;
  /** A request's hits; 1 by default. */
  cost?: Cost<Request>;
  /** Makes the rate a token bucket of this size. */
  burst?: number;
  /** How many requests of a key may run at once. */
  concurrency?: number;
  /** Counts only the responses with these statuses, such as `[401]`. */
  statuses?: readonly number[];
  /** Applies these rules of the policy, in place of a rate. */
  rules?: readonly string[];
}

/** Limits for code that serves no requests. The name selects the application's counts. */
export class Limiter {
  constructor(name: string, options?: LimiterOptions);
  /** A client on the same gabiond. It takes a plain key for a limit from code. */
  readonly client: Client<Descriptors | Key>;
  /** States a limit, such as `5/minute` or `5/minute;100/day`, and returns its name. */
  limit(rate: string, options?: LimitOptions): string;
  limit(options: LimitOptions): string;
}

export {};

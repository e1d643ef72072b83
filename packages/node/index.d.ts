// The types of the client for gabiond's JSON endpoint.

/** The keys of a rule, and their values for one request: `{ user: 42 }`. */
export type Descriptor = Readonly<Record<string, unknown>>;
export type Descriptors = Descriptor | readonly Descriptor[];

/** Replaces `null`, `undefined` and empty text, for which gabiond can skip a rule. */
export const MISSING: string;

/** gabiond's answer for one request. */
export interface Decision {
  allowed: boolean;
  /** The limit of the rule that denied or has the least left; absent if no rule applied. */
  limit?: number;
  remaining?: number;
  /** Milliseconds until a denied request can pass. */
  retryAfterMs: number;
  /** The headers for your own response, with names in lower case. */
  headers: Record<string, string>;
  /** Set if the request holds a slot or a reservation, which `finish` releases. */
  slot?: string;
  /** Set if the request is allowed only because gabiond gave no verdict. */
  error?: string;
}

export interface ClientOptions {
  /**
   * gabiond's `json_bind`, as `http://HOST:PORT` or `unix:PATH`. It defaults to $GABIOND_URL, and
   * then to the address that `gabiond init` writes.
   */
  url?: string;
  /** The domain of the rules; `api` by default. */
  domain?: string;
  /** After this long without a verdict, a request is allowed; 1,000 by default. */
  timeoutMs?: number;
  /** Gets the warnings; `console` by default. */
  logger?: { warn(message: string): void };
}

export interface CheckOptions {
  /** The hits to charge, or the estimate under a rule with `reserve`; 1 by default. */
  cost?: number;
  /** To wait in a rule's queue, set this above the queue's timeout. */
  timeoutMs?: number;
}

export interface Outcome {
  /** Replaces the estimate of a rule with `reserve`. */
  cost?: number;
  /** The response's status, for a rule with `charge`. */
  status?: number;
  /** For a rule with a price. */
  attributes?: Descriptor;
}

/** Asks gabiond over kept connections, which do not keep the process alive. */
export class Client {
  constructor(options?: ClientOptions);
  /** Charges a request, unless a rule denies it. Allows it if gabiond gives no verdict. */
  check(descriptors: Descriptors, options?: CheckOptions): Promise<Decision>;
  /** Ends an allowed request, and releases its slot. Only the first call has an effect. */
  finish(decision: Decision, outcome?: Outcome): Promise<void>;
  /** Closes the connections. A later call opens a new connection. */
  close(): void;
}

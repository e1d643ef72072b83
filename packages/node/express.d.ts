// The types of the Express middleware.

import type { Request, RequestHandler, Response } from 'express';
import type { Client, Descriptor, Descriptors } from './index.js';

export interface RateLimitOptions {
  /** Makes a request's descriptors; `byAddress` by default. An empty array skips the request. */
  key?: (req: Request, res: Response) => Descriptors | Promise<Descriptors>;
  /** A request's hits; 1 by default. */
  cost?: (req: Request, res: Response) => number | Promise<number>;
  client?: Client;
}

/** `{ address: req.ip }`, without a port or `::ffff:`. It follows the setting `trust proxy`. */
export function byAddress(req: Request): Descriptor;

/**
 * Answers 429 to the requests that gabiond denies, and adds its headers to the others.
 * Handlers find the decision in `res.locals.gabion`. A slot is released when the response ends.
 */
export function rateLimit(options?: RateLimitOptions): RequestHandler;

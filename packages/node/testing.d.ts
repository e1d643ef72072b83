// The types of the helpers for an application's tests.

/** Lasts until `end` is called, or until the end of the block that has it in `using`. */
export interface TestLimits extends Disposable, AsyncDisposable {
  end(): void;
}

export interface FreshOptions {
  /** A policy file, in place of the Limiter's. */
  policy?: string | URL;
}

/** Sends every Client and Limiter of this process to a new private gabiond, which has no counts. */
export function freshLimits(options?: FreshOptions): TestLimits;

/** Makes every Client and Limiter of this process admit everything, without a call. */
export function noLimits(): TestLimits;

// The types of the helpers for an application's tests.

/** Lasts until `end` is called, or until the end of the block that has it in `using`. */
export interface TestLimits extends Disposable, AsyncDisposable {
  end(): void;
}

export interface FreshOptions {
  /** The rules for a Client, or for a Limiter without a policy of its own. */
  policy?: string | URL;
}

/** Sends every Client and Limiter of this process to a new private gabiond, which has no counts. */
export function freshLimits(options?: FreshOptions): TestLimits;

/** Makes every Client and Limiter of this process admit everything, without a call. */
export function noLimits(): TestLimits;

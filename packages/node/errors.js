// The ways in which a call can fail.
'use strict';

class GabionError extends Error {
  name = 'GabionError';
}

/**
 * Why a call has no answer. It never reaches the application, so it needs no stack.
 *
 * - `unreachable`: the connection was refused or has ended.
 * - `silent`: gabiond has sent nothing for the whole timeout.
 * - `unstarted`: the application's own gabiond could not be started.
 * - `refused`: the answer is an error, which another attempt would get too.
 */
class Failure {
  /**
   * @param {'unreachable' | 'silent' | 'unstarted' | 'refused'} kind
   * @param {string} reason
   * @param {{ mayHaveCounted?: boolean, code?: string }} details
   */
  constructor(kind, reason, { mayHaveCounted = false, code } = {}) {
    this.kind = kind;
    this.reason = reason;
    this.mayHaveCounted = mayHaveCounted;
    this.code = code;
  }
}

/**
 * Returns a caught Failure, and throws anything else again.
 * @param {unknown} caught
 */
function asFailure(caught) {
  // `instanceof` would miss the failure of a Daemon from another copy of the package.
  if (typeof caught === 'object' && caught !== null && 'mayHaveCounted' in caught) {
    return /** @type {Failure} */ (caught);
  }
  throw caught;
}

module.exports = { Failure, GabionError, asFailure };

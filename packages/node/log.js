// Throttles warnings, since a fault usually affects every request.
'use strict';

/**
 * Returns a function that logs at most one warning in each interval, and counts the others.
 * @param {{ warn(message: string): void }} logger
 * @param {number} intervalMs
 * @returns {(message: string) => void}
 */
function throttled(logger, intervalMs) {
  let nextMs = -Infinity;
  let suppressed = 0;
  return (message) => {
    if (performance.now() < nextMs) {
      suppressed += 1;
      return;
    }
    nextMs = performance.now() + intervalMs;
    const more = suppressed ? ` (${suppressed} more since the last warning)` : '';
    suppressed = 0;
    logger.warn(`gabion: ${message}${more}`);
  };
}

module.exports = { throttled };

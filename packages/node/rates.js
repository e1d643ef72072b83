// Reads rates such as `5/minute;100/day`, and writes them in the syntax of a policy.
'use strict';

const { inspect } = require('node:util');

/** @typedef {{ rate: string, name: string }} Rate `name` is its part of a limit's default name. */

const DAY_S = 86_400;
const UNITS = [
  { word: 'second', symbol: 's', seconds: 1 },
  { word: 'minute', symbol: 'm', seconds: 60 },
  { word: 'hour', symbol: 'h', seconds: 3600 },
  { word: 'day', symbol: 'd', seconds: DAY_S },
  { word: 'week', symbol: 'w', seconds: 7 * DAY_S },
  { word: 'month', symbol: 'mo', seconds: 30 * DAY_S },
  { word: 'year', symbol: 'y', seconds: 365 * DAY_S },
];
const MAX_PERIOD_S = 400 * DAY_S;
const IN_WORDS = /^(\d{1,15})\s*(?:\/|per)\s*(\d*)\s*([a-z]{3,}?)s?$/i;
const AS_IN_POLICY = /^(\d{1,15}|\d{1,6}(?:\.\d{1,3})?[kMGT])r?\/(\d*)([a-z]{1,2})$/;
const MILLISECONDS = { word: 'millisecond', symbol: 'ms', seconds: 0.001 };

/**
 * @param {string} text
 * @returns {Rate | undefined}
 */
function rateOf(text) {
  const [, count, times, period = ''] = IN_WORDS.exec(text) ?? AS_IN_POLICY.exec(text) ?? [];
  const unit = [...UNITS, MILLISECONDS].find(
    ({ word, symbol }) => word === period.toLowerCase() || symbol === period,
  );
  const multiple = Number(times || 1);
  if (!unit || parseFloat(count) === 0 || multiple === 0) return undefined;
  if (multiple * unit.seconds > MAX_PERIOD_S) return undefined;
  if (multiple === 1 && unit !== MILLISECONDS) {
    return { rate: `${count}r/${unit.symbol}`, name: `${count}-per-${unit.word}` };
  }
  const days = (multiple * unit.seconds) / DAY_S;
  const duration = unit.seconds > DAY_S ? `${days}d` : `${multiple}${unit.symbol}`;
  return { rate: `${count}r/${duration}`, name: `${count}-per-${multiple}-${unit.word}s` };
}

/** @param {unknown} text */
function ratesOf(text) {
  const parts = typeof text === 'string' ? text.split(/[;,]/) : [''];
  return parts.map((part) => {
    const rate = rateOf(part.trim());
    if (rate) return rate;
    throw new TypeError(
      `${inspect(text)} is not a rate such as '5/minute', '10 per 2 hours' or '5/minute;100/day'` +
        ', with a count above 0 and a period of at most 400 days',
    );
  });
}

module.exports = { ratesOf };

// Checks options, since JavaScript would ignore a misspelt option and apply the default.
'use strict';

const path = require('node:path');
const { fileURLToPath } = require('node:url');
const { inspect } = require('node:util');

// Node runs a longer timer at once.
const MAX_TIMEOUT_MS = 2 ** 31 - 1;
// gabiond refuses all limits of an application if it cannot take one of them.
const MAX_COUNT = 1e9;

/**
 * Throws unless `options` is an object that has only the known names.
 * @param {string} caller
 * @param {unknown} options
 * @param {string[]} known
 */
function checkOptions(caller, options, known) {
  const usage = `the options of ${caller} are { ${known.join(', ')} }`;
  if (typeof options !== 'object' || options === null) {
    throw new TypeError(`${usage}, in an object`);
  }
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown !== undefined) throw new TypeError(`unknown option '${unknown}'; ${usage}`);
}

/** @param {number | undefined} timeoutMs */
function checkTimeout(timeoutMs) {
  if (timeoutMs === undefined) return;
  if (typeof timeoutMs === 'number' && timeoutMs > 0 && timeoutMs <= MAX_TIMEOUT_MS) return;
  const range = `from 1 to ${MAX_TIMEOUT_MS} ms`;
  throw new RangeError(`a timeout must be ${range}, not ${inspect(timeoutMs)}`);
}

/** @param {unknown} rules */
function checkRules(rules) {
  if (rules === undefined) return;
  const isList = Array.isArray(rules) && rules.length > 0;
  if (isList && rules.every((name) => typeof name === 'string')) return;
  throw new TypeError(`rules must be a list of names such as ['login'], not ${inspect(rules)}`);
}

/**
 * Throws unless each option that is set is a function.
 * @param {Record<string, unknown>} options
 */
function checkFunctions(options) {
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || typeof value === 'function') continue;
    throw new TypeError(`${name} must be a function, not ${inspect(value)}`);
  }
}

/**
 * Throws unless each option that is set is a whole number from `least` to MAX_COUNT.
 * @param {Record<string, number | undefined>} options
 * @param {number} least
 */
function checkCounts(options, least) {
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined) continue;
    if (Number.isInteger(value) && value >= least && value <= MAX_COUNT) continue;
    const expected = `a whole number from ${least} to ${MAX_COUNT}`;
    throw new RangeError(`${name} must be ${expected}, not ${inspect(value)}`);
  }
}

/**
 * The absolute path of a policy, since the working directory can change.
 * @param {string | URL | undefined} file
 */
function pathOf(file) {
  if (file === undefined) return undefined;
  return typeof file === 'string' ? path.resolve(file) : fileURLToPath(file);
}

module.exports = {
  MAX_TIMEOUT_MS,
  checkCounts,
  checkFunctions,
  checkOptions,
  checkRules,
  checkTimeout,
  pathOf,
};

// The kinds of checks that a request can pass, and the attributes that each sends.
'use strict';

const { addressOf, warnOfAddress } = require('./address.js');
const { checkFunctions } = require('./options.js');
const { attributeSetsOf, attributesOf, hitsOf, isDescriptor, keyOf, textOf } =
  require('./values.js');

/** @import { Caller } from './caller.js' */
/** @import { Exchange } from './passage.js' */
/** @import { Attributes } from './values.js' */
/** @typedef {(...request: never[]) => unknown} Hook A function of the application. */
/**
 * @typedef {object} Settings
 * @property {Caller} caller
 * @property {string} domain
 * @property {readonly string[]} [rules]
 * @property {Hook} [key]
 * @property {Hook | number} [cost]
 * @property {number} [proxies]
 */
/**
 * One check. `describe` gets the result of `key`, and returns no attributes to skip the check.
 * @typedef {(exchange: Exchange, key: unknown, isPreflight: boolean) => Attributes[]} Describe
 * @typedef {Settings & { describe: Describe, readsUser?: boolean }} Guard
 */

/**
 * @param {Settings} settings
 * @param {Describe} describe
 * @returns {Guard}
 */
function guardOf({ caller, domain, rules, key, cost = 1, proxies }, describe) {
  checkFunctions({ key });
  if (typeof cost !== 'function') hitsOf(cost);
  return { caller, domain, rules, key, cost, proxies, describe };
}

/** @param {unknown} key */
function isAbsent(key) {
  return key === undefined || key === null || key === '';
}

/**
 * Checks a limit from code.
 * @param {Settings} settings
 * @param {boolean} hasStatuses
 */
function limitGuard(settings, hasStatuses) {
  const { caller, proxies } = settings;
  const hasKey = settings.key !== undefined;
  return guardOf(settings, (exchange, key) => {
    if (Array.isArray(key) && key.length === 0) {
      // The key of a login comes from its body, in which a guesser can put an empty list.
      if (!hasStatuses) return [];
      key = undefined;
    }
    const address = addressOf(exchange, proxies);
    if (isAbsent(key)) warnOfAddress(exchange, address, proxies, caller.logger);
    /** @type {Attributes} */
    const attributes = { remote_address: textOf(address) };
    if (hasKey) attributes.key = isAbsent(key) ? attributes.remote_address : keyOf(key);
    return [attributes];
  });
}

/**
 * Checks the rules of a policy.
 * @param {Settings} settings
 */
function policyGuard(settings) {
  const { caller, proxies } = settings;
  const guard = guardOf(settings, (exchange, key, isPreflight) => {
    const address = addressOf(exchange, proxies);
    const route = exchange.route();
    const user = isPreflight ? undefined : exchange.user();
    const known = attributesOf({
      address,
      remote_address: address,
      method: exchange.method(),
      path: exchange.path(),
    });
    if (!isAbsent(route)) known.route = textOf(route);
    if (!isAbsent(user)) known.user = textOf(user);
    if (isAbsent(key)) {
      // The rules are not known here, but nothing else tells such requests apart.
      if (isAbsent(user)) warnOfAddress(exchange, address, proxies, caller.logger);
      if (settings.key) known.key = known.address;
      return [known];
    }
    const list = Array.isArray(key) ? key : [key];
    // With a plain value, the same function can serve the limits from code.
    if (!list.every(isDescriptor)) return [{ ...known, key: keyOf(key) }];
    return list.map((descriptor) => ({ ...known, ...attributesOf(descriptor) }));
  });
  return { ...guard, readsUser: true };
}

/**
 * Checks the descriptors that `key` returns, and adds nothing to them.
 * @param {Settings} settings
 */
function descriptorGuard(settings) {
  const hasKey = settings.key !== undefined;
  return guardOf(settings, (exchange, key, isPreflight) => {
    const sets = attributeSetsOf(
      hasKey && !isPreflight ? key : { address: addressOf(exchange, undefined) },
    );
    if (sets.some(hasAddress)) {
      const address = addressOf(exchange, undefined);
      const text = textOf(address);
      if (sets.some((set) => set.address === text || set.remote_address === text)) {
        warnOfAddress(exchange, address, undefined, settings.caller.logger);
      }
    }
    return sets;
  });
}

/** @param {Attributes} attributes */
function hasAddress(attributes) {
  return attributes.address !== undefined || attributes.remote_address !== undefined;
}

/**
 * The same check for a request that has ended early, and so may lack what the functions read.
 * @param {Guard} guard
 * @returns {Guard}
 */
function lenient(guard) {
  const { key, cost } = guard;
  const copy = { ...guard };
  if (key) copy.key = (...request) => Promise.try(key, ...request).catch(() => undefined);
  if (typeof cost === 'function') {
    copy.cost = (...request) => Promise.try(cost, ...request).then(hitsOf).catch(() => 1);
  }
  return copy;
}

module.exports = { descriptorGuard, lenient, limitGuard, policyGuard };

// The limits that an application states in its code, as the rules that gabiond is told of.
'use strict';

const { inspect, isDeepStrictEqual } = require('node:util');

const { checkCounts } = require('./options.js');
const { ratesOf } = require('./rates.js');
const { shared } = require('./shared.js');
const { keyOf } = require('./values.js');

/**
 * @typedef {object} Rule
 * @property {string} name
 * @property {'key' | 'remote_address'} by
 * @property {string} [rate]
 * @property {number} [burst]
 * @property {number} [concurrency]
 * @property {number[]} [statuses]
 */
/**
 * @typedef {object} Terms
 * @property {string} [name]
 * @property {number} [burst]
 * @property {number} [concurrency]
 * @property {readonly number[]} [statuses]
 */

// A guesser must not escape a limit by leaving before the status is known.
const CLIENT_LEFT = 499;
const NAME = /^\w[\w.-]{0,99}$/;

/**
 * @param {unknown} rate
 * @param {Terms} terms
 */
function checkTerms(rate, { name, burst, concurrency, statuses }) {
  checkCounts({ burst, concurrency }, 1);
  if (name !== undefined && (typeof name !== 'string' || !NAME.test(name))) {
    throw new TypeError(`a limit's name has letters, digits, _, - and ., unlike ${inspect(name)}`);
  }
  if (rate === undefined && concurrency === undefined) {
    throw new TypeError("a limit needs a rate such as '5/minute', or concurrency, or rules");
  }
  if (statuses === undefined) return;
  if (rate === undefined) throw new TypeError('statuses needs a rate');
  const isList = Array.isArray(statuses) && statuses.length > 0;
  if (!isList || !statuses.every((status) => Number.isInteger(status) && isStatus(status))) {
    throw new TypeError(`statuses must be a list such as [401], not ${inspect(statuses)}`);
  }
}

/** @param {number} status */
function isStatus(status) {
  return status >= 100 && status <= 599;
}

class Limits {
  /** The number of limits, which only grows. */
  count = 0;
  /** @type {Map<string, Rule[]>} */
  #rules = new Map();
  #application;

  /** @param {string} application */
  constructor(application) {
    this.#application = application;
    this.domain = `code:${application}`;
  }

  /**
   * Adds a limit, or finds the equal limit of its name. It returns the names of its rules.
   * @param {unknown} rate
   * @param {Terms} terms
   * @param {Rule['by']} by
   * @param {string} site The place in the code that states it.
   */
  add(rate, terms, by, site) {
    checkTerms(rate, terms);
    const { burst, concurrency } = terms;
    const rates = rate === undefined ? [] : ratesOf(rate);
    if (burst && rates.length !== 1) throw new TypeError('burst needs exactly one rate');
    const statuses = terms.statuses && [...new Set([...terms.statuses, CLIENT_LEFT])].sort();
    const parts = rates.map((part) => part.name);
    if (concurrency) parts.push(`${concurrency}-at-once`);
    const name = terms.name ?? this.#freeName(parts.join('-and-'), site);
    /** @type {Rule[]} */
    const rules = rates.map((part) => ({ name, by, rate: part.rate, burst, statuses }));
    if (concurrency) rules.push({ name, by, concurrency });
    for (const [index, rule] of rules.entries()) if (index > 0) rule.name += `:${index + 1}`;
    if (!isDeepStrictEqual(this.#rules.getOrInsert(name, rules), rules)) {
      throw new TypeError(`the limit '${name}' already exists with other options`);
    }
    this.count = this.#rules.size;
    return rules.map((rule) => rule.name);
  }

  /** The body of `/limits`. */
  declaration() {
    return { application: this.#application, limits: [...this.#rules.values()].flat() };
  }

  /**
   * The part of a call that concerns a key under the named limits, unless the names are a policy's.
   * @param {readonly string[]} names
   * @param {unknown} key
   */
  select(names, key) {
    const found = names.map((name) => this.#rules.get(name) ?? this.#laterRule(name));
    if (found.every((rules) => rules.length === 0)) return undefined;
    if (found.some((rules) => rules.length === 0)) {
      throw new TypeError(`one call cannot name limits from code and other rules: ${names}`);
    }
    const rules = found.flat();
    const attributes = Object.fromEntries(rules.map((rule) => [rule.by, keyOf(key)]));
    return { domain: this.domain, rules: rules.map((rule) => rule.name), attributes: [attributes] };
  }

  /** @param {string} name Such as `login:2`. */
  #laterRule(name) {
    return (this.#rules.get(name.split(':')[0]) ?? []).filter((rule) => rule.name === name);
  }

  /**
   * A name that no other limit of the application has in this process. Code that runs again with a
   * new Limiter, as the factory of an application does, gets the names that it had before.
   * @param {string} stem
   * @param {string} site
   */
  #freeName(stem, site) {
    for (let number = 1; ; number += 1) {
      const name = number === 1 ? stem : `${stem}-${number}`;
      if (this.#rules.has(name)) continue;
      if (shared.impliedNames.getOrInsert(`${this.domain} ${name}`, site) === site) return name;
    }
  }
}

module.exports = { CLIENT_LEFT, Limits };

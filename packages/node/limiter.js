// What the Limiters of all frameworks share. index.d.ts documents it.
'use strict';

const { setTimeout } = require('node:timers');
const { getCallSites, inspect } = require('node:util');

const { Caller } = require('./caller.js');
const { CALLER, CLIENT_OPTIONS, Client } = require('./client.js');
const { Daemon } = require('./daemon.js');
const { asFailure } = require('./errors.js');
const { limitGuard, policyGuard } = require('./guards.js');
const { Limits } = require('./limits.js');
const { checkCounts, checkFunctions, checkOptions, checkRules, pathOf } = require('./options.js');
const { remotePlaces } = require('./remote.js');
const { shared } = require('./shared.js');

/** @import { Guard, Hook } from './guards.js' */
/** @import * as api from './index.js' */
/** @typedef {api.LimitOptions<never[]>} LimitOptions */

const NAME = /^[a-z][\w.-]{0,39}$/i;
const OPTIONS = ['default', 'policy', 'key', 'onDenied', 'proxies', 'enabled', ...CLIENT_OPTIONS];
const LIMIT_OPTIONS = ['name', 'key', 'cost', 'burst', 'concurrency', 'statuses', 'rules'];
// By then, an application has usually stated the limits of its routes.
const JOIN_DELAY_MS = 100;

/** The place in the application that has called the Limiter, for a method of Application. */
function siteOfCaller() {
  const { scriptName, lineNumber, columnNumber } = getCallSites(4).at(-1) ?? {};
  // A test runner can load a module again under another query.
  return `${scriptName?.split('?')[0]}:${lineNumber}:${columnNumber}`;
}

/** A Limiter's inner part, which makes the guards for the integrations. */
class Application {
  /** @type {Guard[]} The checks of every request. */
  #guards = [];
  /** @type {Set<string>} The options that await `applyToAll`, until a warning has named them. */
  #unapplied = new Set();
  #usage;
  #site;
  #lacksRules;
  #limits;
  #key;
  #proxies;

  /**
   * @param {string} name
   * @param {api.LimiterOptions<never[]> & { onDenied?: Hook }} options
   * @param {string} [usage] The code that applies `default` and `policy` in the framework.
   */
  constructor(name, options = {}, usage) {
    if (typeof name !== 'string' || !NAME.test(name)) {
      throw new TypeError(
        "a Limiter needs the application's name, as in new Limiter('shop'): a letter and then " +
          `letters, digits, -, _ or ., at most 40 in all, unlike ${inspect(name)}`,
      );
    }
    checkOptions('new Limiter()', options, OPTIONS);
    const { url, token, key, onDenied, proxies, enabled = true } = options;
    checkFunctions({ key, onDenied });
    checkCounts({ proxies }, 0);
    if (typeof enabled !== 'boolean') {
      throw new TypeError(`enabled must be true or false, not ${inspect(enabled)}`);
    }
    const policy = pathOf(options.policy);
    const daemon = url || process.env.GABIOND_URL ? undefined : Daemon.of(name);
    const places = daemon ? [daemon] : remotePlaces(url, token);
    this.#limits = new Limits(name);
    this.#usage = usage;
    this.#site = siteOfCaller();
    this.#lacksRules = enabled && daemon !== undefined && !policy;
    this.#key = key;
    this.#proxies = proxies;
    const caller = new Caller(places, options, { limits: this.#limits, policy, enabled });
    this.caller = caller;
    if (options.default !== undefined) {
      this.#guards.push(this.#guardOf(options.default, { name: 'default' }, this.#site));
      this.#unapplied.add('default');
    }
    if (policy) {
      this.#guards.push(policyGuard({ caller, domain: caller.domain, key, proxies }));
      this.#unapplied.add('policy');
    }
    if (!enabled) return;
    daemon?.configure(policy);
    shared.policy = policy ?? shared.policy;
    setTimeout(() => this.#announce(), JOIN_DELAY_MS).unref();
  }

  /** Returns the checks of every request, for an integration that will apply them. */
  applyToAll() {
    this.#unapplied.clear();
    return this.#guards;
  }

  /**
   * Takes the arguments of `limit`.
   * @param {string | LimitOptions} rateOrOptions
   * @param {LimitOptions} [laterOptions]
   */
  guardOf(rateOrOptions, laterOptions = {}) {
    const guard = this.#guardOf(rateOrOptions, laterOptions, `${this.#site} ${siteOfCaller()}`);
    const { describe } = guard;
    guard.describe = (exchange, key, isPreflight) => {
      if (this.#unapplied.size > 0) this.#warnOfUnapplied();
      guard.describe = describe;
      return describe(exchange, key, isPreflight);
    };
    return guard;
  }

  #warnOfUnapplied() {
    const options = [...this.#unapplied].join(' and ');
    this.#unapplied.clear();
    const { logger } = this.caller;
    logger.warn(`gabion: no request meets the Limiter's ${options}; add ${this.#usage}`);
  }

  /**
   * @param {string | LimitOptions} rateOrOptions
   * @param {LimitOptions} laterOptions
   * @param {string} site
   * @returns {Guard}
   */
  #guardOf(rateOrOptions, laterOptions, site) {
    const hasRate = typeof rateOrOptions !== 'object';
    const rate = hasRate ? rateOrOptions : undefined;
    const options = hasRate ? laterOptions : rateOrOptions;
    checkOptions('limit()', options, LIMIT_OPTIONS);
    const { key = this.#key, cost, rules, ...terms } = options;
    const settings = { caller: this.caller, key, cost, proxies: this.#proxies };
    if (rules === undefined) {
      const names = this.#limits.add(rate, terms, key ? 'key' : 'remote_address', site);
      const { domain } = this.#limits;
      return limitGuard({ ...settings, domain, rules: names }, terms.statuses !== undefined);
    }
    checkRules(rules);
    if ([rate, ...Object.values(terms)].some((value) => value !== undefined)) {
      throw new TypeError('rules names rules of the policy, so only key and cost go with it');
    }
    // A test can supply the policy.
    if (this.#lacksRules && !shared.isTest) {
      throw new TypeError('rules names rules of a policy, so give the Limiter a policy or a url');
    }
    this.#unapplied.delete('policy');
    return policyGuard({ ...settings, domain: this.caller.domain, rules });
  }

  /** Starts gabiond before the first request, so that an idle host is in its cluster. */
  #announce() {
    // A test must not reach the application's real gabiond before it has chosen another.
    if (shared.isTest) return;
    // The first request tries again, and reports a failure.
    this.caller.transport.declare(this.#limits).catch(asFailure);
  }
}

/** The part of a Limiter that is the same in every framework. */
class BaseLimiter {
  /** @param {Application} application */
  constructor(application) {
    this.client = new Client({ [CALLER]: application.caller });
  }
}

class Limiter extends BaseLimiter {
  #application;

  /**
   * @param {string} name
   * @param {api.LimiterOptions<never[]>} [options]
   */
  constructor(name, options) {
    const application = new Application(name, options);
    super(application);
    this.#application = application;
  }

  /**
   * @param {string | LimitOptions} rate
   * @param {LimitOptions} [options]
   */
  limit(rate, options) {
    return this.#application.guardOf(rate, options).rules?.[0];
  }
}

module.exports = { Application, BaseLimiter, Limiter };

// Finds a client's address, and warns if it is visibly a proxy's, or can be forged.
'use strict';

const { shared } = require('./shared.js');

/** @import { Exchange } from './passage.js' */

// A server that listens on IPv6 reports the IPv4 client 10.0.0.1 as ::ffff:10.0.0.1.
// Some proxies add the client's port, which changes with each connection.
const DECORATED = /^(?:(?:::ffff:)?(\d+\.[\d.]+)|\[(.+)\])(?::\d+)?$/;
const PRIVATE_IPV4 = /^(?:10|127|169\.254|192\.168|172\.(?:1[6-9]|2\d|3[01]))\./;
// 100.64.0.0/10, which some clouds use for their load balancers.
const SHARED_IPV4 = /^100\.(?:6[4-9]|[7-9]\d|1[01]\d|12[0-7])\./;
const PRIVATE_IPV6 = /^(?:::1$|f[cd][\da-f]{2}:|fe[89ab][\da-f]:)/i;

/** @param {string | undefined} address */
function plain(address) {
  return address?.includes(':') ? address.replace(DECORATED, '$1$2') : address;
}

/** @param {string | undefined} address */
function isPrivate(address = '') {
  return PRIVATE_IPV4.test(address) || SHARED_IPV4.test(address) || PRIVATE_IPV6.test(address);
}

/** @param {Exchange} exchange */
function forwardedFor(exchange) {
  const entries = exchange.header('x-forwarded-for')?.split(',') ?? [];
  return entries.map((entry) => plain(entry.trim()));
}

/**
 * @param {Exchange} exchange
 * @param {number | undefined} proxies How many proxies append to X-Forwarded-For.
 */
function addressOf(exchange, proxies) {
  return (proxies && forwardedFor(exchange).at(-proxies)) || plain(exchange.address());
}

/**
 * @param {Exchange} exchange
 * @param {string | undefined} address
 * @param {number | undefined} proxies
 */
function faultOf(exchange, address, proxies) {
  if (!address) return 'missing';
  const entries = forwardedFor(exchange);
  if (entries.length === 0) {
    const isForwarded = exchange.header('x-real-ip') || exchange.header('forwarded');
    if (isForwarded && isPrivate(address)) return 'proxy';
  } else if (!entries.includes(address)) {
    return isPrivate(address) ? 'proxy' : undefined;
  }
  if (proxies && entries.length >= proxies) return undefined;
  // A public address further right is probably the client's, which has written the first itself.
  const skipsPublic = entries[0] === address && !entries.slice(1).every(isPrivate);
  return skipsPublic || exchange.trustsAll() ? 'forgeable' : undefined;
}

const WARNINGS = {
  missing: "a request has no client's address, so all such requests share one limit",
  proxy: "a request's address is that of a proxy, so all its clients share one limit",
  forgeable: 'a client can choose its address with X-Forwarded-For, and so escape its limit',
};

/**
 * Logs each kind of fault once. Only the operator knows whom to trust, so nothing is corrected.
 * @param {Exchange} exchange
 * @param {string | undefined} address
 * @param {number | undefined} proxies
 * @param {{ warn(message: string): void }} logger
 */
function warnOfAddress(exchange, address, proxies, logger) {
  const fault = faultOf(exchange, address, proxies);
  if (!fault || shared.addressWarnings.has(fault)) return;
  shared.addressWarnings.add(fault);
  logger.warn(`gabion: ${WARNINGS[fault]}. ${exchange.proxyAdvice()}`);
}

module.exports = { addressOf, plain, warnOfAddress };

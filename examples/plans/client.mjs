// Asks gabiond whether a customer may make a call: node client.mjs CUSTOMER [-v]
import process from 'node:process';

const GABIOND = process.env.GABIOND_URL ?? 'http://127.0.0.1:8080';
const TIMEOUT_S = Number(process.env.GABIOND_TIMEOUT_S ?? 0.5);
const LIMIT_HEADERS = /^(retry-after|ratelimit|x-ratelimit)/;

/**
 * @typedef {object} Decision
 * @property {boolean} allowed
 * @property {number} retryAfterS Seconds until a denied call can pass; 0 if gabiond names no time.
 * @property {Record<string, string>} headers For your own response.
 */

/**
 * Only a 429 denies. After any error, it logs the reason and admits.
 * @param {string | number} customer
 * @returns {Promise<Decision>}
 */
async function decide(customer) {
  const entries = [{ key: 'customer', value: customer }];
  const body = JSON.stringify({ domain: 'api', descriptors: [{ entries }] });
  const signal = AbortSignal.timeout(Math.ceil(TIMEOUT_S * 1000));
  try {
    const response = await fetch(`${GABIOND}/json`, { method: 'POST', body, signal });
    const text = await response.text();
    if (![200, 429].includes(response.status) || !text.includes('"overallCode"')) {
      throw new Error(`status ${response.status}: ${text.trim()}`);
    }
    const headers = [...response.headers].filter(([name]) => LIMIT_HEADERS.test(name));
    return {
      allowed: response.status === 200,
      retryAfterS: (JSON.parse(text).dynamicMetadata?.retry_after_ms ?? 0) / 1000,
      headers: Object.fromEntries(headers),
    };
  } catch (error) {
    console.error('gabiond gave no verdict, so the call is admitted:', error);
    return { allowed: true, retryAfterS: 0, headers: {} };
  }
}

const decision = await decide(process.argv[2]);
console.log(decision.allowed ? 'allowed' : 'denied');
if (process.argv[3] === '-v') {
  console.log(`wait ${decision.retryAfterS.toFixed(3)} s`);
  for (const [name, value] of Object.entries(decision.headers)) {
    console.log(`${name}: ${value}`);
  }
}

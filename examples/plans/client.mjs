// Asks gabiond whether a customer may make a call: node client.mjs CUSTOMER
import process from 'node:process';

const GABIOND = process.env.GABIOND_URL ?? 'http://127.0.0.1:8080';
const TIMEOUT_S = Number(process.env.GABIOND_TIMEOUT_S ?? 0.5);

/**
 * Fails open: only a 429 denies.
 * @param {string} customer
 * @returns {Promise<boolean>}
 */
async function isAllowed(customer) {
  const entries = [{ key: 'customer', value: customer }];
  const body = JSON.stringify({ domain: 'api', descriptors: [{ entries }] });
  const signal = AbortSignal.timeout(TIMEOUT_S * 1000);
  try {
    const response = await fetch(`${GABIOND}/json`, { method: 'POST', body, signal });
    await response.body?.cancel();
    return response.status !== 429;
  } catch {
    return true;
  }
}

console.log((await isAllowed(process.argv[2])) ? 'allowed' : 'denied');

// The search box, which opens the page of a key or of a client's address.

import { changes } from './actions.js';
import { asFailure, read } from './api.js';
import { byId, typed } from './dom.js';
import { keyTexts, shortId } from './keyname.js';
import { addressOf } from './route.js';

/**
 * @typedef {import('./api.js').KeyRow} KeyRow
 * @typedef {{keys: KeyRow[], client: import('./api.js').ClientRow | null,
 *   is_client_first: boolean, now_unix_s: number}} Found
 */

const searchInput = typed('search-key', HTMLInputElement);

/** @type {KeyRow[]} Those of the latest lists. */
let listedRows = [];

/** @param {KeyRow[]} rows */
export function noteListed(rows) {
  listedRows = rows;
}

/**
 * The text by which the member finds the key with this id under every rule.
 * @param {string} id
 * @param {boolean} isTrusted Whether the member accepts the token.
 */
export function textOfId(id, isTrusted) {
  // Only the lists have the text of a key that was sampled at a peer.
  const text = keyTexts.get(id) ?? listedRows.find((row) => row.id === id)?.entry;
  if (text) keyTexts.set(id, text);
  return text ?? `${isTrusted ? '***' : 'id='}#${id}`;
}

/** @param {string} key */
export async function find(key) {
  return /** @type {Found} */ (await read('ui/search', { key }));
}

/**
 * Opens the page of what a text names. Only an id or an IP address gets into the page's address.
 * @param {string} typedText
 */
export async function openSearch(typedText) {
  const text = listedRows.find((row) => shortId(row.id) === typedText)?.entry ?? typedText;
  // The page repeats the search, and reports a failure.
  const answer = await find(text).catch(asFailure);
  const found = answer instanceof Error ? undefined : answer;
  const id = found?.keys[0]?.id ?? 'unknown';
  if (!found?.client) keyTexts.set(id, text);
  const address = found?.client ? addressOf('client', found.client.client) : addressOf('key', id);
  if (address === location.hash) changes.dispatchEvent(new Event('change'));
  else location.hash = address;
}

byId('search').addEventListener('submit', (event) => {
  event.preventDefault();
  const text = searchInput.value.trim();
  searchInput.value = '';
  if (text) void openSearch(text);
});

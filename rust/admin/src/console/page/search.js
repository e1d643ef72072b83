// The search box: a key or a client as it stands now, and its last day.

import { changes } from './actions.js';
import { asFailure, read } from './api.js';
import { byId, sentence, setText, timeOfDay, typed } from './dom.js';
import { deedOf, showPast } from './history.js';
import { keyList } from './keys.js';

/**
 * @typedef {import('./api.js').KeyRow} KeyRow
 * @typedef {import('./api.js').ClientRow} ClientRow
 * @typedef {import('./history.js').Past} Past
 * @typedef {{keys: KeyRow[], client: ClientRow | null, is_client_first: boolean, now_unix_s: number}} Found
 */

/** A key that was slowed down this recently still is. */
const SLOWED_S = 60;

const searchInput = typed('search-key', HTMLInputElement);
const showFound = keyList('found');

/** Empty for the last day of all keys, and undefined for no search. */
let searched = /** @type {string | undefined} */ (undefined);

/**
 * @param {Found} found
 * @param {Past} past
 * @returns {[string, (KeyRow | ClientRow)[]]}
 */
function describeFound({ keys, client, is_client_first, now_unix_s }, past) {
  const known = keys.filter((row) => row.is_known);
  const rows = (known.length > 0 ? known : keys).map((row) => {
    const spell = past.keys.find(
      (own) =>
        own.mean_ms !== null &&
        own.last_unix_s + SLOWED_S > now_unix_s &&
        own.rule === row.rule &&
        own.key === row.key,
    );
    return { ...row, slowed: spell && deedOf(spell) };
  });
  let text = `At ${timeOfDay()}, with the counts of all members:`;
  if (known.length === 0 && keys.length > 0) {
    text = `At ${timeOfDay()}, no rule of this member had counted that key. These could:`;
  } else if (keys.length === 0 && client) {
    text = `At ${timeOfDay()}:`;
  } else if (keys.length === 0) {
    text = 'No rule of this member counts such a key. Type it whole, as the lists show it.';
  }
  if (!client) return [text, rows];
  return [text, is_client_first ? [client, ...rows] : [...rows, client]];
}

async function search() {
  const key = searched;
  /** @type {(KeyRow | ClientRow)[]} */
  let rows = [];
  /** @type {Past | undefined} */
  let past;
  let text = '';
  try {
    if (key !== undefined) past = /** @type {Past} */ (await read('history', { key: key || null }));
    if (key && past) {
      [text, rows] = describeFound(/** @type {Found} */ (await read('ui/search', { key })), past);
    }
  } catch (error) {
    text = sentence(`the search failed: ${asFailure(error).message}`);
  }
  if (key !== searched) return;
  setText(byId('search-result'), text);
  showFound(rows);
  showPast(past);
}

byId('search').addEventListener('submit', (event) => {
  event.preventDefault();
  searched = searchInput.value.trim();
  void search();
});
byId('whole-day').addEventListener('click', () => {
  searchInput.value = '';
  searched = '';
  void search();
});
searchInput.addEventListener('input', () => {
  searched = undefined;
  void search();
});
changes.addEventListener('change', () => void search());

// The tables of the cluster's denied, busiest and banned keys. A table has each key once, with the
// figures of the rule that limits it most.

import { actionButton } from './actions.js';
import { clientTable, gapsOf, networksOf, originOf } from './clients.js';
import { byId, counted, figure, make, setText, short, textList } from './dom.js';
import { keyTexts, nameOfRow, pageOfKey } from './keyname.js';
import { actionsOf, setStanding, usageOf } from './keyrow.js';
import { liveTable, meter, nameLink, setBadge, setDenials } from './table.js';

/**
 * @typedef {import('./api.js').KeyRow} KeyRow
 * @typedef {import('./api.js').State} State
 * @typedef {{row: KeyRow, rules: Set<string>, plan: string | null}} Listing
 */

const TOP_KEYS = 5;
const NONE_DENIED = 'No key was denied in the last 10 minutes.';
const NONE_BUSY = 'No recent requests. Keys appear here as soon as a rule counts them.';

/**
 * Whether a rule limits a key more than another rule does.
 * @param {KeyRow} row
 * @param {KeyRow} other
 */
function isTighter(row, other) {
  if (row.dry_run !== other.dry_run) return other.dry_run;
  if (row.over_limit !== other.over_limit) return row.over_limit > other.over_limit;
  const [, share] = usageOf(row);
  const [, otherShare] = usageOf(other);
  return share > otherShare;
}

/**
 * @param {KeyRow[]} rows
 * @returns {Listing[]}
 */
function onceEach(rows) {
  /** @type {Map<string, Listing>} */
  const listings = new Map();
  for (const row of rows) {
    const listing = listings.get(row.tag) ?? { row, rules: new Set(), plan: null };
    listing.rules.add(row.dry_run ? `${row.rule} (dry run)` : row.rule);
    if (isTighter(row, listing.row)) listing.row = row;
    listing.plan ??= row.plan;
    listings.set(row.tag, listing);
  }
  return [...listings.values()];
}

/**
 * Real denials come before those of a dry run.
 * @param {State} state
 */
function deniedRows({ keys }) {
  return keys.denied.toSorted((a, b) => Number(a.dry_run) - Number(b.dry_run));
}

/** @param {KeyRow} row */
function hitsOf({ hits, hits_error, has_few_samples }) {
  // Too few samples give no estimate.
  if (hits === 0 || has_few_samples) return '–';
  const least = hits - hits_error;
  return least < 0.9 * hits ? `${short(least)}–${short(hits)}` : `~${short(hits)}`;
}

/**
 * @param {string[]} figures Which of `hits` and `denied` have a column.
 * @returns {import('./table.js').Cells<Listing>}
 */
function keyCells(figures) {
  const link = nameLink();
  const [plan, standing, hits, denied] = Array.from({ length: 4 }, () => make('span', ''));
  const rules = make('span', 'quiet');
  const origin = make('div', 'quiet');
  const usage = meter();
  const button = actionButton();
  /** @type {KeyRow | undefined} */
  let shown;
  link.addEventListener('click', () => {
    if (shown?.entry) keyTexts.set(shown.id, shown.entry);
  });
  /** @param {Listing} listing */
  const update = (listing) => {
    const { row } = listing;
    if (row.key !== shown?.key) {
      link.replaceChildren(row.entry === null ? 'All requests' : nameOfRow(row));
    }
    shown = row;
    link.href = pageOfKey(row);
    setBadge(plan, listing.plan ?? '');
    setStanding(standing, row);
    // The rule of the figures and of the action comes first.
    const names = [...listing.rules];
    names.sort((a, b) => Number(b === row.rule) - Number(a === row.rule));
    setText(rules, names.join(', '));
    setText(origin, row.reason ? originOf(row).join(' · ') : '');
    usage.set(...usageOf(row));
    setText(hits, hitsOf(row));
    setDenials(denied, figure(row.over_limit), row.dry_run && row.over_limit > 0);
    // A list offers only a ban, or the end of what holds. The key's page has the other actions.
    const [main] = actionsOf(row);
    button.set(main?.route === 'ban' || row.exempt_s ? main : undefined);
  };
  const name = make('div', '', make('div', 'line', link, plan, standing, rules), origin);
  const counts = figures.map((kind) => (kind === 'hits' ? hits : denied));
  return { cells: [name, usage.element, ...counts, button.element], update };
}

/**
 * @param {string} id
 * @param {string[]} figures A phone has room for the last of them.
 */
function keyTable(id, figures) {
  /** @type {import('./table.js').Column[]} */
  const counts = figures.map((kind) => [
    kind === 'hits' ? 'Recent hits' : 'Denied',
    kind === figures.at(-1) ? 'number' : 'number wide',
  ]);
  return liveTable(
    id,
    [['Key', ''], ['Limit used', 'meter wide'], ...counts, ['Action', 'action']],
    (/** @type {Listing} */ { row }) => row.tag,
    () => keyCells(figures),
  );
}

const showDenied = keyTable('denied', ['denied']);
const showBusiest = keyTable('busiest', ['hits']);
const showOfRule = keyTable('rule-keys', ['hits', 'denied']);
const showKeyList = keyTable('keys', ['hits', 'denied']);
const showBusyList = keyTable('busy-keys', ['denied', 'hits']);
const showNetworks = clientTable('networks');
const showClientList = clientTable('clients');
const showCoverageGaps = textList(byId('coverage'));

/** @param {State} state */
function showCoverage({ members, networks }) {
  const enable = 'gabion_admin in nginx, observe.keys in gabiond, sample_keys in Rust';
  const ofKeys = gapsOf(members, members.samples_here, `keys are not sampled; see ${enable}`);
  const ofNetworks = gapsOf(networks.members, networks.samples_here, 'addresses are not sampled');
  const texts = [];
  if (ofKeys) texts.push(`The busiest keys leave out the clients of ${ofKeys}.`);
  if (ofNetworks) texts.push(`The busiest networks leave out the clients of ${ofNetworks}.`);
  if (members.other_rules.length > 0) {
    texts.push(`${members.other_rules[0]} has other rules. Open its console to see their keys.`);
  }
  showCoverageGaps(texts);
}

/** @param {State} state */
export function showTopKeys(state) {
  const denied = onceEach(deniedRows(state)).slice(0, TOP_KEYS);
  const tags = new Set(denied.map(({ row }) => row.tag));
  const others = onceEach(state.keys.busiest).filter(({ row }) => !tags.has(row.tag));
  showDenied(denied, NONE_DENIED);
  showBusiest(others.slice(0, TOP_KEYS), tags.size > 0 ? 'No other key is busy.' : NONE_BUSY);
  showNetworks(...networksOf(state, TOP_KEYS));
  showCoverage(state);
}

/** @param {State} state That of one rule. */
export function showKeysOfRule(state) {
  const { denied, banned, busiest } = state.keys;
  const all = onceEach([...denied, ...banned, ...busiest]);
  showOfRule(all.map((listing) => ({ ...listing, rules: new Set() })), NONE_BUSY);
  showCoverage(state);
}

/**
 * Says so if a list has only its first rows.
 * @param {unknown[]} rows
 * @param {number} total
 * @param {string} noun
 */
function cutNote(rows, total, noun) {
  return total > rows.length ? ` These are the first of ${counted(total, noun)}.` : '';
}

/**
 * @param {State} state
 * @param {string | undefined} list
 */
export function showKeysPage(state, list) {
  const { keys, clients } = state;
  let title = 'Denied keys';
  let note = 'Denied in the last 10 minutes. A count can include earlier denials.';
  note += cutNote(keys.denied, keys.denied_total, 'key');
  if (list === 'busiest') {
    title = 'Busiest keys';
    note = 'Hits are estimated from samples, and halve every minute.';
    showBusyList(onceEach(keys.busiest), NONE_BUSY);
  } else if (list === 'banned') {
    title = 'Banned and exempt';
    note = cutNote(keys.banned, keys.banned_total, 'key');
    note += cutNote(clients, state.clients_total, 'network');
    showKeyList(onceEach(keys.banned), clients.length > 0 ? '' : 'Nobody is banned or exempt.');
    showClientList(clients, '');
  } else if (list === 'networks') {
    title = 'Busiest networks';
    note = 'Clients by /24, and by /48 in IPv6, under all rules.';
    showClientList(...networksOf(state));
  } else {
    showKeyList(onceEach(deniedRows(state)), NONE_DENIED);
  }
  byId('key-list').hidden = list === 'networks' || list === 'busiest';
  byId('busy-list').hidden = list !== 'busiest';
  byId('client-list').hidden = list !== 'networks' && list !== 'banned';
  setText(byId('keys-title'), title);
  setText(byId('keys-note'), note);
  showCoverage(state);
}

// The page of a key or of a client's address: its usage under every rule, its actions, and its
// last day.

import { actionButton } from './actions.js';
import { read } from './api.js';
import { clientAction, factsOfClient, originOf, setHeld } from './clients.js';
import { byId, duration, liveList, make, sentence, setText, times } from './dom.js';
import { deedOf, showPast } from './history.js';
import { looksMasked, nameOfRow } from './keyname.js';
import { actionsOf, setStanding, usageOf } from './keyrow.js';
import { addressOf, showTitle } from './route.js';
import { find } from './search.js';
import { meter, nameLink, setBadge } from './table.js';

/**
 * @typedef {import('./api.js').KeyRow & {showsKey?: boolean}} UsageRow
 * @typedef {import('./api.js').ClientRow} ClientRow
 * @typedef {import('./history.js').Past} Past
 * @typedef {{found: import('./search.js').Found, pasts: Past[]}} KeyReport
 */

/** A key that was slowed down this recently still is. */
const SLOWED_S = 60;
/** The most rules whose history is asked for one by one. */
const HISTORIES_MAX = 4;
const ACTIONS_MAX = 5;

/** @param {UsageRow} row */
function factsOfKey(row) {
  const facts = [];
  if (row.banned_s) facts.push(row.by_hand ? 'banned manually' : 'banned by its rule');
  if (row.over_limit > 0) {
    const denied = row.dry_run ? 'would have been denied' : 'denied';
    const last = row.last_denied_s ? `, most recently ${duration(row.last_denied_s)} ago` : '';
    facts.push(`${denied} ${times(row.over_limit)}${last}`);
  }
  if (row.slowed) facts.push(row.slowed);
  if (row.reset_s && row.used) facts.push(`resets in ${duration(row.reset_s)}`);
  return [...facts, ...originOf(row)].join(' · ');
}

/**
 * @param {HTMLElement} badge
 * @param {UsageRow} row
 */
function setStatus(badge, row) {
  const [, share] = usageOf(row);
  if (row.banned_s || row.exempt_s) setStanding(badge, row);
  else if (row.slowed) setBadge(badge, 'slowed down', 'warning');
  else if (!row.is_known) setBadge(badge, 'not counted recently');
  else if (share === 1) setBadge(badge, 'at its limit', row.dry_run ? 'trial' : 'error');
  else setBadge(badge, 'within its limit', 'good');
}

/** @returns {import('./dom.js').View<UsageRow | ClientRow>} */
function usageItem() {
  const rule = nameLink();
  const [mode, status] = Array.from({ length: 2 }, () => make('span', ''));
  const [subject, facts] = Array.from({ length: 2 }, () => make('div', 'quiet'));
  const usage = meter();
  const buttons = Array.from({ length: ACTIONS_MAX }, actionButton);
  for (const { element } of buttons.slice(1)) element.className = 'minor';
  /** @param {UsageRow | ClientRow} row */
  const update = (row) => {
    usage.element.hidden = 'client' in row;
    if ('client' in row) {
      setText(rule, 'Every rule');
      setText(subject, 'By client address');
      if (row.held) setHeld(status, row);
      else setBadge(status, 'not banned');
      setText(facts, factsOfClient(row));
      buttons.forEach((button, at) => button.set(at === 0 ? clientAction(row) : undefined));
      return;
    }
    if (row.domain !== null) rule.href = addressOf('rule', row.domain, row.rule);
    setText(rule, row.rule);
    setBadge(mode, row.dry_run ? 'dry run' : '', 'trial');
    subject.replaceChildren(row.showsKey ? nameOfRow(row) : '');
    const [amount, share, series] = usageOf(row);
    const how = row.is_charged_late ? ' counted after the response' : ' used';
    usage.set(series ? amount + how : amount, share, series);
    setStatus(status, row);
    setText(facts, factsOfKey(row));
    const actions = actionsOf(row);
    buttons.forEach((button, at) => button.set(actions[at]));
  };
  const element = make(
    'li',
    '',
    make('div', '', make('div', 'line', rule, mode), subject),
    make('div', '', usage.element),
    make('div', '', status, facts),
    make('div', 'buttons', ...buttons.map((button) => button.element)),
  );
  return { element, update };
}

const showUsage = liveList(
  byId('found'),
  (/** @type {UsageRow | ClientRow} */ row) =>
    'client' in row ? row.client : JSON.stringify([row.domain, row.rule, row.id]),
  usageItem,
);

/**
 * @param {string} text
 * @returns {Promise<KeyReport>}
 */
export async function readKey(text) {
  const found = await find(text);
  // The history finds a masked key only by its id, which differs from rule to rule.
  const others = looksMasked(text) ? found.keys.filter((row) => row.is_known) : [];
  const texts = new Set([text, ...others.map((row) => row.entry ?? text)]);
  const pasts = [];
  for (const key of [...texts].slice(0, HISTORIES_MAX)) {
    pasts.push(/** @type {Past} */ (await read('history', { key })));
  }
  return { found, pasts };
}

/**
 * The rules that have counted the key or could, or else those that could count such a text.
 * @param {KeyReport} report
 */
function usageRowsOf({ found, pasts }) {
  const known = new Set(found.keys.filter((row) => row.is_known).map((row) => row.tag));
  const rows = found.keys.filter((row) => known.size === 0 || known.has(row.tag));
  const spells = pasts.flatMap((past) => past.keys);
  const recent = spells.filter(
    (spell) => spell.mean_ms !== null && spell.last_unix_s + SLOWED_S > found.now_unix_s,
  );
  return rows.map((row) => {
    const spell = recent.find(({ rule, key }) => rule === row.rule && key === row.key);
    return { ...row, slowed: spell && deedOf(spell) };
  });
}

/**
 * @param {import('./route.js').Route} route
 * @param {KeyReport | undefined} report
 * @param {string} [problem] Why there is none.
 */
export function showKey({ page, parts: [name = ''] }, report, problem) {
  const rows = report ? usageRowsOf(report) : [];
  const client = report?.found.client;
  const own = rows.find((row) => row.id === name) ?? rows[0];
  const isOneKey = page === 'key' && rows.every((row) => row.tag === own.tag);
  if (page === 'client') {
    showTitle('Client', name.includes('/') ? 'Network' : 'Client address', [name]);
  } else if (own && isOneKey) {
    const plan = setBadge(make('span', ''), rows.find((row) => row.plan)?.plan ?? '');
    const note = own.is_masked ? 'Without the token, this key is shown by its id' : '';
    showTitle('Key', note, [nameOfRow(own), plan]);
  } else {
    showTitle(own ? 'Matching keys' : 'Key', '');
  }
  /** @type {(UsageRow | ClientRow)[]} */
  const items = rows.map((row) => ({ ...row, showsKey: !isOneKey }));
  if (client) items.splice(report.found.is_client_first ? 0 : items.length, 0, client);
  showUsage(items);
  let text = '';
  if (!report) {
    text = problem ? sentence(`the search failed: ${problem}`) : 'Loading…';
  } else if (items.length === 0) {
    text = 'No rule of this member has counted this key recently. Search for its complete text.';
  } else if (own && !rows.some((row) => row.is_known)) {
    text = 'No rule has counted this key recently. These rules could count it.';
  }
  setText(byId('search-result'), text);
  showPast(report?.pasts ?? [], report ? 'It was not denied or delayed in the last 24 hours.' : '');
}

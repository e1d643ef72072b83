// "Who?": the cluster's busiest, denied and banned keys.

import { actionButton } from './actions.js';
import { hasToken } from './api.js';
import { clientItem, gapsOf, originOf, showNetworks } from './clients.js';
import { byId, counted, duration, liveList, make, setText, short, whole } from './dom.js';

/**
 * @typedef {import('./api.js').KeyRow} KeyRow
 * @typedef {import('./api.js').ClientRow} ClientRow
 * @typedef {import('./actions.js').Action} Action
 */

/** What the table stores for a key without a limit. */
const UNLIMITED = 2 ** 32 - 1;
const FIRST_KEYS = 6;

/**
 * What can be done about a key, in the order of its buttons.
 * @param {KeyRow} row
 * @returns {(Action | undefined)[]}
 */
function actionsOf(row) {
  if (row.entry === null) return [];
  const named = { limiter: row.limiter, domain: row.domain, entry: row.entry };
  const about = { subject: row.key, rule: row.rule };
  const lift = { ...about, parameters: { ...named, for: '0' } };
  const give = { ...about, parameters: named, term: true };
  const rule = `Rule ${row.rule}`;
  const ban = row.banned_s
    ? {
        ...lift,
        verb: 'Unban',
        title: 'Lift this ban?',
        effect: `${rule} will limit it as usual. Its hits so far still count.`,
      }
    : {
        ...give,
        verb: 'Ban',
        title: 'Ban this key?',
        effect:
          `${rule} will deny the requests that it counts under this key, at every member that ` +
          'has the rule. Other requests of the same client still pass.',
      };
  const afterExemption =
    row.counts_while_exempt && row.limit !== null
      ? ' Its window goes on counting, so the key may be over its quota when the exemption ends.'
      : '';
  const exempt = row.exempt_s
    ? {
        ...lift,
        verb: 'End exemption',
        title: 'End this exemption?',
        effect: `${rule} will count and limit it again.`,
      }
    : {
        ...give,
        verb: 'Exempt',
        title: 'Exempt this key?',
        effect: `${rule} will not deny it.${afterExemption}`,
      };
  const effect = `${rule} will forget its hits at every member, and lift its ban.`;
  // A dry run denies nothing, so there is nothing to gain from a ban or an exemption.
  return [
    (row.dry_run || row.why_no_ban) && !row.banned_s ? undefined : { ...ban, route: 'ban' },
    row.dry_run && !row.exempt_s ? undefined : { ...exempt, route: 'exempt' },
    {
      ...about,
      parameters: named,
      verb: 'Reset',
      title: 'Reset this key?',
      effect,
      route: 'reset',
    },
  ];
}

/**
 * @param {KeyRow} row
 * @param {boolean} isFull
 */
function standingOf(row, isFull) {
  if (row.exempt_s) return `exempt for ${duration(row.exempt_s)}`;
  if (row.banned_s) {
    const by = row.by_hand ? 'by hand' : 'by its rule';
    return `${row.dry_run ? 'would be banned' : 'banned'} ${by} for ${duration(row.banned_s)}`;
  }
  if (row.is_known === undefined) return '';
  if (row.slowed) return row.slowed;
  if (!row.is_known) return 'not counted lately';
  return isFull ? 'at its limit' : 'within its limit';
}

/** @param {KeyRow} row */
function factsOf(row) {
  const facts = [];
  // A search asks no peers, so it does not know the cluster's load.
  if (row.is_known === undefined && row.hits > 0) {
    const least = row.hits - row.hits_error;
    const range = least < 0.9 * row.hits ? `${short(least)} to` : 'about';
    const hits = row.hits > 1 ? `${range} ${short(row.hits)} recent hits` : 'one recent hit';
    facts.push(row.has_few_samples ? 'few recent hits' : hits);
  }
  if (row.over_limit > 0) {
    const denied = row.dry_run ? 'would have been denied' : 'denied';
    const last = row.last_denied_s ? `${duration(row.last_denied_s)} ago` : 'just now';
    facts.push(`${denied} ${counted(row.over_limit, 'time')}, last ${last}`);
  }
  if (row.reset_s && row.used) facts.push(`resets in ${duration(row.reset_s)}`);
  return [...facts, ...originOf(row)].join(' · ');
}

/** @returns {import('./dom.js').View<KeyRow>} */
function keyItem() {
  const key = make('code', '');
  const rule = make('span', 'quiet');
  const usage = make('div', 'quiet');
  const fill = make('div', '');
  const standing = make('strong', '');
  const facts = make('div', 'quiet');
  const buttons = [actionButton(), actionButton(), actionButton()];
  const element = make(
    'li',
    '',
    make('div', '', key, ' ', rule),
    make('div', '', usage, make('div', 'bar', fill)),
    make('div', '', standing, facts),
    make('div', 'buttons', ...buttons.map((button) => button.element)),
  );
  /** @param {KeyRow} row */
  const update = (row) => {
    const used = row.used ?? 0;
    const limit = row.limit === UNLIMITED ? null : row.limit;
    const share = limit === null ? 0 : Math.min(1, limit > 0 ? used / limit : 1);
    setText(key, row.entry === null ? '(all requests)' : row.key);
    setText(rule, row.dry_run ? `${row.rule} (dry run)` : row.rule);
    const how = row.is_charged_late ? 'counted after the response' : 'used';
    setText(usage, `${whole(used)}${limit === null ? '' : ` of ${whole(limit)}`} ${how}`);
    fill.style.width = `${100 * share}%`;
    fill.className = share === 1 ? 'denied' : share >= 0.8 ? 'would' : 'allowed';
    setText(standing, standingOf(row, share === 1));
    standing.className = row.banned_s ? 'denied' : '';
    setText(facts, factsOf(row));
    const actions = actionsOf(row);
    buttons.forEach((button, at) => button.set(actions[at]));
  };
  return { element, update };
}

/** @param {KeyRow | ClientRow} row */
function idOfRow(row) {
  if ('client' in row) return JSON.stringify([row.client, row.held?.state]);
  return JSON.stringify([row.domain, row.rule, row.entry]);
}

/** @param {KeyRow | ClientRow} row */
function rowItem(row) {
  const view = 'client' in row ? clientItem() : keyItem();
  return /** @type {import('./dom.js').View<KeyRow | ClientRow>} */ (view);
}

/**
 * A list that shows its first keys, and the others on request.
 * @param {string} id
 */
export function keyList(id) {
  const show = liveList(byId(id), idOfRow, rowItem);
  const more = make('button', 'more');
  /** @type {(KeyRow | ClientRow)[]} */
  let rows = [];
  let isOpen = false;
  const draw = () => {
    show(isOpen ? rows : rows.slice(0, FIRST_KEYS));
    more.hidden = rows.length <= FIRST_KEYS;
    setText(more, isOpen ? 'Show fewer' : `Show ${rows.length - FIRST_KEYS} more`);
  };
  more.addEventListener('click', () => {
    isOpen = !isOpen;
    draw();
  });
  byId(id).after(more);
  draw();
  return (/** @type {(KeyRow | ClientRow)[]} */ latest) => {
    rows = latest;
    draw();
  };
}

const showBusiest = keyList('busiest');
const showDenied = keyList('denied');
const showBanned = keyList('banned');

/** @param {import('./api.js').Members} members */
function showCoverage(members) {
  const enable = 'gabion_admin in nginx, observe.keys in gabiond, sample_keys in Rust';
  const gaps = gapsOf(members, members.samples_here, `keys are not sampled; see ${enable}`);
  let text =
    members.count > 1
      ? `From all ${members.count} members.`
      : 'From this member, which has no peers.';
  if (gaps.length > 0) text = `The busiest keys leave out the clients of ${gaps}.`;
  if (members.other_rules.length > 0) {
    text += ` For the rules that this member lacks, ask the peer at ${members.other_rules[0]}.`;
  }
  setText(byId('coverage'), text);
  byId('coverage').classList.toggle('incomplete', gaps.length > 0);
}

/**
 * @param {unknown[]} rows
 * @param {number} total
 */
function amountOf(rows, total, noun = 'key') {
  return total > rows.length
    ? `The first ${rows.length} of ${counted(total, noun)}`
    : counted(total, noun);
}

/** @param {import('./api.js').State} state */
function offerReveal({ keys, networks, clients, is_foreign_host }) {
  const rows = [...keys.busiest, ...keys.denied, ...keys.banned];
  const hasHidden = networks.is_hidden || clients.some((row) => row.client.startsWith('id='));
  byId('reveal').hidden = !hasHidden && !rows.some((row) => row.is_masked);
  const reason = is_foreign_host
    ? 'Under this host name, keys are listed by id'
    : 'Keys that look like credentials are masked';
  const refusal = hasToken() ? 'That token is wrong, or this member has none. ' : '';
  const other = is_foreign_host ? ' You can also open this page by an IP address.' : '';
  setText(byId('reveal-reason'), `${refusal}${reason} without the right token.${other}`);
}

/** @param {import('./api.js').State} state */
export function showKeys(state) {
  const { keys, members } = state;
  offerReveal(state);
  showCoverage(members);
  showNetworks(state);
  showBusiest(keys.busiest);
  showDenied(keys.denied);
  showBanned([...state.clients, ...keys.banned]);
  const sampled = 'Hits are estimated from samples, and halve every minute.';
  setText(
    byId('busiest-note'),
    keys.busiest.length > 0 ? sampled : 'No request has been sampled lately.',
  );
  setText(
    byId('denied-note'),
    `${amountOf(keys.denied, keys.denied_total)} in the last ten minutes.`,
  );
  const clients = amountOf(state.clients, state.clients_total, 'network');
  const also = state.clients_total > 0 ? `${clients}. ` : '';
  setText(byId('banned-note'), `${also}${amountOf(keys.banned, keys.banned_total)}.`);
}

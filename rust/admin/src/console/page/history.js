// The last day: what the rules have done to keys, the events, and what that record lacks.

import { originOf } from './clients.js';
import { byId, dateAndTime, duration, listed, make, milliseconds } from './dom.js';
import { sentence, setText, textList, times, whole } from './dom.js';
import { keyName, looksMasked } from './keyname.js';
import { openSearch } from './search.js';
import { liveTable } from './table.js';

/**
 * @typedef {{type: string, unix_s: number, message?: string, member?: string, rule?: string,
 *   limiter?: string, flag?: string, lookup?: string, key?: string, client?: string,
 *   reason?: string, seconds?: number, hits?: number, adjustment_id?: string}} PastEvent
 * @typedef {{domain: string, rule: string, key: string, what: string, first_unix_s: number,
 *   last_unix_s: number, count: number, limit: number | null, mean_ms: number | null,
 *   ban: PastEvent | null, network?: string}} Spell
 * @typedef {{member: string, reason: string, rule: string | null,
 *   whole_since_unix_s: number | null}} PastGap
 * @typedef {{members: number, keys: Spell[], events: PastEvent[], gaps: PastGap[]}} Past
 * @typedef {{id: string, atS: number, when: string, key: string, of: string, what: string,
 *   facts: string[]}} PastRow
 */

/** @type {Record<string, string>} */
const DEEDS = {
  denied: 'denied',
  banned: 'denied while banned',
  would_deny: 'would have been denied',
  delayed: 'delayed',
  would_delay: 'would have been delayed',
  waited: 'waited in the queue',
};

/**
 * What was done to a key, and how often.
 * @param {Spell} spell
 */
export function deedOf({ what, count, mean_ms }) {
  const each = mean_ms === null ? '' : `, ${milliseconds(mean_ms)} on average`;
  return `${DEEDS[what] ?? what} ${times(count)}${each}`;
}

/**
 * @param {Spell} spell
 * @returns {PastRow}
 */
function rowOfSpell(spell) {
  const { first_unix_s, last_unix_s, ban, limit } = spell;
  const facts = limit !== null && spell.what !== 'banned' ? [`limit ${whole(limit)}`] : [];
  if (last_unix_s > first_unix_s) facts.unshift(`from ${dateAndTime(first_unix_s)}`);
  if (ban) {
    const by = ban.type === 'banned' ? 'by its rule' : 'manually';
    const as = ban.client ? ` as part of ${ban.client}` : '';
    facts.push(`banned ${by}${as} at ${dateAndTime(ban.unix_s)}`);
    facts.push(...originOf({ reason: ban.reason }));
  } else if (spell.network) {
    facts.push(`banned manually as part of ${spell.network}`);
  }
  const when = dateAndTime(last_unix_s);
  const id = JSON.stringify([spell.domain, spell.what, spell.network, first_unix_s]);
  return { id, atS: last_unix_s, when, key: spell.key, of: spell.rule, what: deedOf(spell), facts };
}

/**
 * @param {PastEvent} event
 * @returns {PastRow}
 */
function rowOfEvent(event) {
  const { unix_s, seconds, reason } = event;
  const facts = seconds ? [`for ${duration(seconds)}`] : [];
  if (event.hits) facts.push(`by ${whole(event.hits)}`);
  if (event.adjustment_id) facts.push(`id ${event.adjustment_id}`);
  if (event.member) facts.push(`at ${event.member}`);
  return {
    id: JSON.stringify(event),
    atS: unix_s,
    when: dateAndTime(unix_s),
    key: event.client ?? event.key ?? '',
    of: event.rule ?? event.limiter ?? event.flag ?? event.lookup ?? '',
    what: event.message ?? event.type,
    facts: [...facts, ...originOf({ reason })],
  };
}

/**
 * @param {PastRow} row
 * @returns {import('./table.js').Cells<PastRow>}
 */
function pastCells({ key, of }) {
  const when = make('span', 'quiet');
  const what = make('div', '');
  const facts = make('div', 'quiet');
  // The key has a column of its own, except on a phone.
  /** @param {string} className */
  const subject = (className) => {
    const link = make('button', 'name', keyName(key, looksMasked(key)));
    link.addEventListener('click', () => void openSearch(key));
    return make('div', className, key && link, make('span', 'quiet', of));
  };
  /** @param {PastRow} row */
  const update = (row) => {
    setText(when, row.when);
    setText(what, sentence(row.what).slice(0, -1));
    setText(facts, row.facts.join(' · '));
  };
  const details = make('div', '', subject('line narrow'), what, facts);
  return { cells: [when, subject('line'), details], update };
}

const showHistoryGaps = textList(byId('history-gaps'));
const showPastTable = liveTable(
  'history',
  [
    ['Time', 'when'],
    ['Key and rule', 'subject wide'],
    ['What happened', ''],
  ],
  (/** @type {PastRow} */ row) => JSON.stringify([row.key, row.of, row.id]),
  pastCells,
);

/** @param {PastGap[]} gaps Those with one reason and rule. */
function gapText(gaps) {
  const { reason, rule } = gaps[0];
  const members = listed([...new Set(gaps.map((gap) => gap.member))]);
  const since = dateAndTime(Math.max(...gaps.map((gap) => gap.whole_since_unix_s ?? 0)));
  const before = `Entries before ${since} can be missing, because`;
  /** @type {Record<string, string>} */
  const texts = {
    no_answer: `The entries of ${members} are missing (no answer).`,
    earlier_release: `The entries of ${members} are missing (earlier release).`,
    other_secret: `The entries of ${members} are missing (different counter secret).`,
    not_recorded: `The denials of ${members} are missing (keys are not tracked).`,
    departed: `${before} ${members} left then.`,
    started: `${before} ${members} started then.`,
    overflowed: `${before} rule ${rule} denied too many keys at ${members}.`,
    events_overflowed: `${before} ${members} had too many events.`,
    reset: `Waits and long keys from before the reset of rule ${rule} cannot be found.`,
    hashed: 'Values are hashed, so a search finds only complete keys, and no events.',
    unknown_rule: 'This member has no such rule or domain.',
    cut_short: 'Not all entries fit here, so counts can be too low. Search for one key.',
  };
  return texts[reason] ?? `Some entries of ${members} are missing (${reason}).`;
}

/**
 * @param {Past[]} answers They can overlap.
 * @param {string} whenEmpty
 */
export function showPast(answers, whenEmpty) {
  const rows = answers.flatMap((past) => [
    ...past.keys.map(rowOfSpell),
    ...past.events.map(rowOfEvent),
  ]);
  showPastTable(rows.sort((a, b) => b.atS - a.atS), whenEmpty);
  /** @type {Map<string, PastGap[]>} */
  const groups = new Map();
  for (const gap of answers.flatMap((past) => past.gaps)) {
    const name = JSON.stringify([gap.reason, gap.rule]);
    groups.set(name, [...(groups.get(name) ?? []), gap]);
  }
  showHistoryGaps([...groups.values()].map(gapText));
}

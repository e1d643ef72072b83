// The last day: what the rules have done to keys, the events, and what that record lacks.

import { originOf } from './clients.js';
import { byId, counted, dateAndTime, duration, make, milliseconds, setText } from './dom.js';
import { whole } from './dom.js';

/**
 * @typedef {{type: string, unix_s: number, message?: string, member?: string, rule?: string,
 *   limiter?: string, flag?: string, lookup?: string, key?: string, client?: string,
 *   reason?: string, seconds?: number}} PastEvent
 * @typedef {{domain: string, rule: string, key: string, what: string, first_unix_s: number,
 *   last_unix_s: number, count: number, limit: number | null, mean_ms: number | null,
 *   ban: PastEvent | null, network?: string}} Spell
 * @typedef {{member: string, reason: string, rule: string | null,
 *   whole_since_unix_s: number | null}} PastGap
 * @typedef {{members: number, keys: Spell[], events: PastEvent[], gaps: PastGap[]}} Past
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
  return `${DEEDS[what] ?? what} ${counted(count, 'time')}${each}`;
}

/**
 * @param {number} atS
 * @param {string} when
 * @param {string} key
 * @param {string} of
 * @param {string} what
 * @param {string[]} facts
 */
function pastItem(atS, when, key, of, what, facts) {
  const element = make(
    'li',
    '',
    make('div', '', make('code', '', key), ' ', make('span', 'quiet', of)),
    make('div', 'quiet', when),
    make('div', '', make('strong', '', what), make('div', 'quiet', facts.join(' · '))),
  );
  return { atS, element };
}

/** @param {Spell} spell */
function spellItem(spell) {
  const { first_unix_s, last_unix_s, ban, limit } = spell;
  const until = last_unix_s > first_unix_s ? ` to ${dateAndTime(last_unix_s)}` : '';
  const facts = limit !== null && spell.what !== 'banned' ? [`limit ${whole(limit)}`] : [];
  if (ban) {
    const by = ban.type === 'banned' ? 'by its rule' : 'by hand';
    const as = ban.client ? ` as ${ban.client}` : '';
    facts.push(`banned ${by}${as}`, ...originOf({ since_unix_s: ban.unix_s, reason: ban.reason }));
  } else if (spell.network) {
    facts.push(`banned by hand as ${spell.network}`);
  }
  const when = dateAndTime(first_unix_s) + until;
  const key = spell.key || '(all requests)';
  return pastItem(last_unix_s, when, key, spell.rule, deedOf(spell), facts);
}

/** @param {PastEvent} event */
function eventItem(event) {
  const { unix_s, seconds, reason } = event;
  const of = event.rule ?? event.limiter ?? event.flag ?? event.lookup ?? '';
  const facts = [`at ${event.member}`, ...(seconds ? [`for ${duration(seconds)}`] : [])];
  const what = event.message ?? event.type;
  const key = event.client ?? event.key ?? '';
  return pastItem(unix_s, dateAndTime(unix_s), key, of, what, [...facts, ...originOf({ reason })]);
}

/** @param {PastGap[]} gaps Those with one reason and rule. */
function gapText(gaps) {
  const { reason, rule } = gaps[0];
  const names = gaps.slice(0, 3).map((gap) => gap.member);
  const members = names.join(', ') + (gaps.length > 3 ? ` and ${gaps.length - 3} more` : '');
  const since = dateAndTime(Math.max(...gaps.map((gap) => gap.whole_since_unix_s ?? 0)));
  /** @type {Record<string, string>} */
  const texts = {
    no_answer: `There is no answer from ${members}.`,
    earlier_release: `The earlier release at ${members} remembers nothing.`,
    other_secret: `The counter secret differs at ${members}.`,
    not_recorded: `Keys are not tracked at ${members}, so denials there are missing.`,
    departed: `The record of ${members} has left with it: the rest is whole since ${since}.`,
    started: `A start or restart of ${members} limits the record: it is whole since ${since}.`,
    overflowed: `Too many keys were denied at ${members}: ${rule} is whole since ${since}.`,
    events_overflowed: `There were too many events at ${members}: they are whole since ${since}.`,
    reset: `A search misses the waits and long keys of ${rule} from before its reset.`,
    hashed: 'Values are hashed, so a search finds only whole keys, and no events.',
    unknown_rule: 'This member has no such rule or domain.',
    cut_short:
      `There is more at ${members} than is listed, so counts can be too low; search for one key.`,
  };
  return texts[reason] ?? `Something is missing from ${members} (${reason}).`;
}

/** @param {Past | undefined} past */
export function showPast(past) {
  byId('past').hidden = !past;
  const items = [...(past?.keys.map(spellItem) ?? []), ...(past?.events.map(eventItem) ?? [])];
  items.sort((a, b) => b.atS - a.atS);
  byId('history').replaceChildren(...items.map((item) => item.element));
  if (!past) return;
  const found = items.length > 0 ? 'Latest first' : 'No denial, delay or event is known';
  setText(byId('history-note'), `${found}, in a cluster of ${counted(past.members, 'member')}.`);
  /** @type {Map<string, PastGap[]>} */
  const groups = new Map();
  for (const gap of past.gaps) {
    const name = JSON.stringify([gap.reason, gap.rule]);
    groups.set(name, [...(groups.get(name) ?? []), gap]);
  }
  const texts = [...groups.values()].map(gapText);
  byId('history-gaps').replaceChildren(...texts.map((text) => make('li', '', text)));
}

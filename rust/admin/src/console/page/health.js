// "Is it working?": one sentence, and below it whatever else is wrong.

import { byId, counted, sentence, setText, textList, whole } from './dom.js';

/** Something that was not counted stays a problem for this long. */
const RECENT_MS = 60_000;
/** A run that has not answered for this long, while others have, is forgotten. */
const FORGET_MS = 120_000;

const showFindings = textList(byId('findings'));
const showNotes = textList(/** @type {HTMLElement} */ (byId('notes').lastElementChild));

/** @typedef {Map<string, {total: number, roseAt: number}>} SeenEvents */

/**
 * By the run of the member that has answered, since a balancer can choose another each time.
 * @type {Map<string, {events: SeenEvents, answeredAt: number}>}
 */
const seenByRun = new Map();

/**
 * @param {string} level
 * @param {string} text
 * @param {string[]} findings
 * @param {string[]} notes
 */
export function showVerdict(level, text, findings = [], notes = []) {
  byId('health').className = level;
  setText(byId('verdict'), text);
  showFindings(findings.map(sentence));
  showNotes(notes.map(sentence));
  byId('notes').hidden = notes.length === 0;
  setText(byId('notes').children[0], counted(notes.length, 'note'));
}

/**
 * The member sends totals, so the page learns by watching which of them still rise.
 * @param {import('./api.js').State} state
 */
function sortEvents({ events, run }) {
  const earlier = seenByRun.get(run)?.events;
  /** @type {SeenEvents} A peer that misses one answer keeps its totals. */
  const seenEvents = new Map(earlier);
  seenByRun.set(run, { events: seenEvents, answeredAt: Date.now() });
  for (const [other, { answeredAt }] of seenByRun) {
    if (answeredAt + FORGET_MS < Date.now()) seenByRun.delete(other);
  }
  const recent = [];
  const past = [];
  for (const [text, total] of Object.entries(events)) {
    const last = earlier?.get(text);
    const hasRisen = earlier !== undefined && total > (last?.total ?? 0);
    const roseAt = hasRisen ? Date.now() : (last?.roseAt ?? 0);
    seenEvents.set(text, { total, roseAt });
    if (Date.now() - roseAt < RECENT_MS) recent.push(text);
    else past.push(`${counted(total, 'time')} since the start, ${text}`);
  }
  return { recent, past };
}

/**
 * @param {import('./api.js').State} state
 * @param {number} ruleCount
 */
export function showHealth(state, ruleCount) {
  const { recent, past } = sortEvents(state);
  const errors = [...state.findings.errors, ...recent];
  const [first, ...others] = [...errors, ...state.findings.warnings];
  const notes = [...past, ...state.findings.notes];
  const members = state.members.count;
  if (errors.length > 0) {
    showVerdict(
      'error',
      sentence(`${ruleCount > 0 ? 'Not fully' : 'No'}: ${first}`),
      others,
      notes,
    );
  } else if (first) {
    showVerdict('warning', sentence(`Yes, but ${first}`), others, notes);
  } else {
    const where = members > 1 ? `${whole(members)} members share their counts` : 'it counts alone';
    showVerdict(
      'good',
      `Yes: this member has ${counted(ruleCount, 'rule')}, and ${where}.`,
      [],
      notes,
    );
  }
}

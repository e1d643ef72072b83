// The tables of rules, and the parts of a rule's page that no other page has.

import { actionButton } from './actions.js';
import { ruleId } from './api.js';
import { requestsOf, seriesOf } from './chart.js';
import { byId, counted, figure, make, milliseconds, percent, setText, textList } from './dom.js';
import { typed, whole } from './dom.js';
import { addressOf, showTitle } from './route.js';
import { liveTable, meter, nameLink, setBadge, setDenials } from './table.js';

/**
 * @typedef {import('./api.js').Rule} Rule
 * @typedef {{rule: Rule, totals: number[] | undefined}} RuleRow
 */

const TOP_RULES = 5;
const RULES_SHOWN = 100;
/** @type {['delayed' | 'waited' | 'charged' | 'settled' | 'estimated', string][]} */
const EXTRAS = [
  ['delayed', 'delayed'],
  ['waited', 'waited in the queue'],
  ['charged', 'counted after the response'],
  ['settled', 'charged their cost'],
  ['estimated', 'charged an estimate'],
];

const filterInput = typed('filter', HTMLInputElement);
const showExtras = textList(byId('extras'));
const resetAllButton = actionButton();
byId('reset-all').append(resetAllButton.element);

/** @type {RuleRow[]} The most denied first, and then the busiest. */
let rankedRules = [];

/**
 * @param {HTMLElement} badge
 * @param {Rule} rule
 */
function setMode(badge, { mode }) {
  const text = mode === 'enforce' ? '' : mode.replace('_', ' ');
  return setBadge(badge, text, mode === 'dry_run' ? 'trial' : '');
}

/** The cells of both tables. */
function ruleCells() {
  const link = nameLink();
  const mode = make('span', '');
  const [rate, requests, delayed, denied] = Array.from({ length: 4 }, () => make('span', ''));
  const share = meter();
  /** @param {RuleRow} row */
  const update = ({ rule, totals }) => {
    const [, held, refused, would] = seriesOf(totals ?? [0, 0, 0, 0]);
    const all = totals ? requestsOf(totals) : 0;
    const isTrial = refused === 0 && would > 0;
    const count = isTrial ? would : refused;
    link.href = addressOf('rule', rule.domain, rule.name);
    setText(link, rule.label);
    setMode(mode, rule);
    setText(rate, rule.rate);
    setText(requests, totals ? figure(all) : '–');
    setText(delayed, totals ? figure(held) : '–');
    setDenials(denied, totals ? figure(count) : '–', isTrial);
    const part = Math.min(1, count / (all || 1));
    share.set(all > 0 ? percent(part) : '–', part, isTrial ? 'would' : 'denied');
  };
  const name = make('div', 'line', link, mode);
  return { name, rate, requests, delayed, denied, share: share.element, update };
}

/** @param {RuleRow} row */
function idOfRule({ rule }) {
  return rule.id;
}

const showTopRules = liveTable(
  'top-rules',
  [
    ['Rule', ''],
    ['Requests', 'number'],
    ['Denied', 'number'],
    ['Share', 'meter wide'],
  ],
  idOfRule,
  () => {
    const { name, requests, denied, share, update } = ruleCells();
    return { cells: [name, requests, denied, share], update };
  },
);

const showAllRules = liveTable(
  'rules',
  [
    ['Rule', ''],
    ['Limit', 'wide'],
    ['Requests', 'number'],
    ['Delayed', 'number wide'],
    ['Denied', 'number'],
    ['Share denied', 'meter wide'],
  ],
  idOfRule,
  () => {
    const { name, rate, requests, delayed, denied, share, update } = ruleCells();
    return { cells: [name, rate, requests, delayed, denied, share], update };
  },
);

function drawRules() {
  const filter = filterInput.value.trim().toLowerCase();
  const matching = rankedRules.filter(({ rule }) => rule.label.toLowerCase().includes(filter));
  const hidden = matching.length - RULES_SHOWN;
  showTopRules(rankedRules.slice(0, TOP_RULES), '');
  showAllRules(matching.slice(0, RULES_SHOWN), 'No rule has that name.');
  const more = hidden > 0 ? `Filter by name to find ${counted(hidden, 'more rule')}.` : '';
  setText(byId('rules-left-out'), more);
}

/**
 * @param {Rule[]} rules
 * @param {import('./api.js').Traffic | undefined} traffic
 */
export function showRules(rules, traffic) {
  const sums = new Map(traffic?.rules.map(([domain, name, sum]) => [ruleId(domain, name), sum]));
  const rows = rules.map((rule) => {
    const totals = sums.get(rule.id) ?? [0, 0, 0, 0];
    const [allowed, , denied] = totals;
    return { rule, totals: traffic && totals, allowed, denied };
  });
  rankedRules = rows.sort((a, b) => b.denied - a.denied || b.allowed - a.allowed);
  drawRules();
}

/**
 * What a rule has done besides allowing and denying.
 * @param {Rule} rule
 */
function extrasOf({ extras }) {
  const texts = [];
  for (const [name, label] of EXTRAS) {
    const [count, ms] = extras[name] ?? [];
    if (count === undefined) continue;
    const each = count > 0 && ms > 0 ? `, ${milliseconds(ms / count)} on average` : '';
    texts.push(`${whole(count)} ${label}${each}`);
  }
  return extras.waiting ? [...texts, `${whole(extras.waiting)} waiting now`] : texts;
}

/** @param {Rule} rule */
export function showRule(rule) {
  const heading = [rule.name, setMode(make('span', ''), rule)];
  showTitle(rule.name, `${rule.rate} · domain ${rule.domain}`, heading);
  const extras = extrasOf(rule);
  showExtras(extras);
  byId('extras-section').hidden = extras.length === 0;
  resetAllButton.set({
    verb: 'Reset all keys',
    title: 'Reset every key of this limiter?',
    subject: rule.limiter,
    effect: 'All clients start again from zero at every member, and their bans and exemptions end.',
    route: 'reset',
    parameters: { limiter: rule.limiter, domain: rule.domain },
  });
}

filterInput.addEventListener('input', drawRules);

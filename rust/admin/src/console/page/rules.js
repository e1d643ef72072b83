// "What is being limited?": a chart for each rule, from the differences between refreshes.

import { actionButton } from './actions.js';
import { byId, counted, liveList, make, milliseconds, setText, short, typed } from './dom.js';

/**
 * @typedef {import('./api.js').Rule} Rule
 * @typedef {{from: number, to: number, rates: number[]}} Interval
 * @typedef {{rule: Rule, intervals: Interval[], extras: string[]}} RuleHistory
 */

const CHART_MS = 120_000;
/** A chart shows at least this long, so that the first intervals do not fill it. */
const CHART_MIN_MS = 30_000;
const CHARTS_MAX = 12;
const SVG = 'http://www.w3.org/2000/svg';
/** In the order of a rule's counts. */
const SERIES = [
  { label: 'allowed', className: 'allowed' },
  { label: 'denied', className: 'denied' },
  { label: 'would be denied', className: 'would' },
];

/** @type {['delayed' | 'waited' | 'charged' | 'settled' | 'estimated', string][]} */
const EXTRAS = [
  ['delayed', 'delayed'],
  ['waited', 'waited'],
  ['charged', 'counted after the response'],
  ['settled', 'charged their cost'],
  ['estimated', 'charged an estimate'],
];

const filterInput = typed('filter', HTMLInputElement);

/** @type {Map<string, RuleHistory>} Those of the member that answered last. */
let histories = new Map();
/** @type {Rule[]} */
let latestRules = [];
/** The member's uptime at the last refresh. */
let latestMs = 0;

/** @param {Rule} rule */
function intervalsOf(rule) {
  return histories.get(rule.id)?.intervals ?? [];
}

/** @param {Rule} rule */
function isIdle(rule) {
  return intervalsOf(rule).every((interval) => sumOfFirst(interval.rates) === 0);
}

/**
 * @param {number[]} rates
 * @param {number} count
 */
function sumOfFirst(rates, count = rates.length) {
  return rates.slice(0, count).reduce((sum, rate) => sum + rate, 0);
}

/**
 * One series of a stacked chart in a box of 100 by 100, with the present at the right.
 * @param {Interval[]} intervals
 * @param {number} series
 * @param {number} peak
 */
function outline(intervals, series, peak) {
  const spanMs = Math.min(CHART_MS, Math.max(CHART_MIN_MS, latestMs - (intervals[0]?.from ?? 0)));
  const x = (/** @type {number} */ ms) => 100 - (100 * (latestMs - ms)) / spanMs;
  const boxes = intervals.map(({ from, to, rates }) => {
    const bottom = 100 - (100 * sumOfFirst(rates, series)) / peak;
    const top = bottom - (100 * rates[series]) / peak;
    return `M${x(from)} ${bottom}V${top}H${x(to)}V${bottom}Z`;
  });
  return boxes.join('');
}

/** @returns {import('./dom.js').View<Rule>} */
function ruleCard() {
  const name = make('strong', '');
  const rate = make('span', 'quiet');
  const reset = actionButton();
  const chart = document.createElementNS(SVG, 'svg');
  chart.setAttribute('viewBox', '0 0 100 100');
  chart.setAttribute('preserveAspectRatio', 'none');
  chart.ariaHidden = 'true';
  const parts = SERIES.map(({ label, className }) => {
    const path = chart.appendChild(document.createElementNS(SVG, 'path'));
    path.classList.add(className);
    return { label, path, figure: make('span', className) };
  });
  const scale = make('span', 'quiet');
  const heading = make('div', 'heading', make('p', '', name, ' ', rate), reset.element);
  const rates = make('p', 'rates', ...parts.map((part) => part.figure), scale);
  const extras = make('p', 'rates would');
  const element = make('li', '', heading, chart, rates, extras);
  /** @param {Rule} rule */
  const update = (rule) => {
    const intervals = intervalsOf(rule);
    const peak = Math.max(0, ...intervals.map((interval) => sumOfFirst(interval.rates)));
    const now = intervals.at(-1)?.rates;
    const mode = rule.mode === 'enforce' ? '' : `, ${rule.mode.replace('_', ' ')}`;
    element.classList.toggle('idle', isIdle(rule));
    setText(name, rule.label);
    setText(rate, rule.rate + mode);
    setText(scale, `peak ${short(peak)}`);
    parts.forEach(({ label, path, figure }, series) => {
      path.setAttribute('d', outline(intervals, series, peak || 1));
      setText(figure, `${now ? short(now[series]) : '–'}/s ${label}`);
    });
    setText(extras, histories.get(rule.id)?.extras.join(' · ') ?? '');
    parts[1].figure.hidden = rule.mode === 'dry_run' && rule.counts[1] === 0;
    parts[2].figure.hidden = rule.mode !== 'dry_run' && rule.counts[2] === 0;
    reset.set({
      verb: 'Reset',
      title: 'Reset every key of this limiter?',
      subject: rule.limiter,
      effect:
        'All clients start again from zero at every member, and their bans and exemptions end.',
      route: 'reset',
      parameters: { limiter: rule.limiter, domain: rule.domain },
    });
  };
  return { element, update };
}

const showCards = liveList(byId('rules'), (/** @type {Rule} */ rule) => rule.id, ruleCard);

/** Shows the rules with the most requests, counting denials tenfold, idle ones last. */
function drawRules() {
  const filter = filterInput.value.trim().toLowerCase();
  const matching = latestRules.filter((rule) => rule.label.toLowerCase().includes(filter));
  const weigh = (/** @type {number[]} */ [allowed, denied, would]) =>
    allowed + 10 * (denied + would);
  const weighed = matching.map((rule) => {
    const recent = sumOfFirst(intervalsOf(rule).map((interval) => weigh(interval.rates)));
    return { rule, recent, ever: weigh(rule.counts) };
  });
  weighed.sort((a, b) => b.recent - a.recent || b.ever - a.ever);
  const shown = new Set(weighed.slice(0, CHARTS_MAX).map(({ rule }) => rule));
  const cards = matching.filter((rule) => shown.has(rule));
  showCards(cards.sort((a, b) => Number(isIdle(a)) - Number(isIdle(b))));
  const hidden = latestRules.length - shown.size;
  setText(
    byId('rules-left-out'),
    hidden > 0 ? `Filter by name for ${counted(hidden, 'other rule')}.` : '',
  );
  byId('filter-label').hidden = hidden === 0 && !filter;
}

/**
 * What a rule has done besides allowing and denying.
 * @param {Rule} rule
 * @param {Rule | undefined} earlier
 * @param {number} elapsedMs
 */
function extrasOf({ extras }, earlier, elapsedMs) {
  const texts = [];
  for (const [name, label] of EXTRAS) {
    const totals = extras[name];
    if (!totals) continue;
    const [count, ms] = totals.map((total, at) => total - (earlier?.extras[name]?.[at] ?? 0));
    const isKnown = earlier && count >= 0;
    const each = isKnown && count > 0 && ms > 0 ? `, ${milliseconds(ms / count)} on average` : '';
    texts.push(`${isKnown ? short((1_000 * count) / elapsedMs) : '–'}/s ${label}${each}`);
  }
  const estimated = extras.estimated?.[0] ?? 0;
  if (estimated > 0) {
    const all = estimated + (extras.settled?.[0] ?? 0);
    texts.push(`${short(estimated)} of ${short(all)} charges so far were estimates`);
  }
  return extras.waiting ? [...texts, `${short(extras.waiting)} waiting now`] : texts;
}

/**
 * @param {Rule[]} rules
 * @param {import('./members.js').Answerer} member
 * @param {number} uptimeMs
 */
export function showRules(rules, member, uptimeMs) {
  const elapsedMs = uptimeMs - member.uptimeMs;
  histories = new Map();
  for (const rule of rules) {
    const { id, counts } = rule;
    let last = member.histories.get(id);
    // Counts can start again at a reload.
    const before = last?.rule.counts ?? [];
    if (elapsedMs <= 0 || counts.some((count, at) => count < before[at])) last = undefined;
    const rates = counts.map((count, at) => (1_000 * (count - before[at])) / elapsedMs);
    const interval = { from: member.uptimeMs, to: uptimeMs, rates };
    const intervals = last ? [...last.intervals, interval] : [];
    histories.set(id, {
      rule,
      intervals: intervals.filter(({ from }) => from >= uptimeMs - CHART_MS),
      extras: extrasOf(rule, last?.rule, elapsedMs),
    });
  }
  member.histories = histories;
  member.uptimeMs = uptimeMs;
  latestRules = rules;
  latestMs = uptimeMs;
  drawRules();
}

/**
 * Returns a function that has a menu offer the rules, and gives the chosen one.
 * @param {HTMLSelectElement} menu
 * @param {string[]} others What comes before the rules.
 */
export function ruleMenu(menu, ...others) {
  let offered = '';
  return () => {
    const ids = latestRules.map((rule) => rule.id).join();
    if (ids !== offered) {
      const chosen = menu.value;
      offered = ids;
      const options = latestRules.map(
        ({ label, id }) => new Option(label, id, false, id === chosen),
      );
      menu.replaceChildren(...others.map((label) => new Option(label, '')), ...options);
    }
    return latestRules.find((rule) => rule.id === menu.value);
  };
}

filterInput.addEventListener('input', drawRules);

// "What is being limited?": a chart for each rule, from the differences between refreshes.

import { actionButton } from './actions.js';
import { byId, counted, liveList, make, setText, short, typed } from './dom.js';

/**
 * @typedef {import('./api.js').Rule} Rule
 * @typedef {{from: number, to: number, rates: number[]}} Interval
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

const filterInput = typed('filter', HTMLInputElement);

/** @type {Map<string, {counts: number[], intervals: Interval[]}>} */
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
  const element = make('li', '', heading, chart, rates);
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
 * @param {Rule[]} rules
 * @param {number} uptimeMs
 */
export function showRules(rules, uptimeMs) {
  const elapsedMs = uptimeMs - latestMs;
  const earlier = histories;
  histories = new Map();
  for (const { id, counts } of rules) {
    const last = earlier.get(id);
    /** @type {Interval[]} */
    let intervals = [];
    // Counts start again after a restart.
    if (last && elapsedMs > 0 && counts.every((count, at) => count >= last.counts[at])) {
      const rates = counts.map((count, at) => (1_000 * (count - last.counts[at])) / elapsedMs);
      intervals = [...last.intervals, { from: latestMs, to: uptimeMs, rates }];
    }
    histories.set(id, {
      counts,
      intervals: intervals.filter(({ from }) => from >= uptimeMs - CHART_MS),
    });
  }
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

// The cluster's totals above the chart, and the sentences that say whose parts are missing.

import { SERIES, drawChart, requestsOf, seriesOf } from './chart.js';
import { byId, clockTime, figure, listed, make, percent, setText, short } from './dom.js';
import { textList } from './dom.js';

/** @typedef {import('./api.js').Traffic} Traffic */

/** @type {Record<number, string>} */
const STEP_NAMES = { 5: '5 seconds', 60: 'minute', 900: '15 minutes' };
/** @type {Record<string, string>} */
export const MISSING_REASONS = {
  no_answer: 'no answer',
  earlier_release: 'earlier release',
  other_secret: 'different counter secret',
};
/** Members that start within this time have started together, so none lacks a part. */
const TOGETHER_S = 30;

const showTrafficGaps = textList(byId('traffic-gaps'));
const tiles = [{ label: 'Requests', className: '' }, ...SERIES].map(({ label, className }) => {
  const value = make('strong', '');
  const note = make('span', 'quiet');
  const name = make('dt', '', className && make('i', `swatch ${className}`), label);
  const element = make('div', '', name, make('dd', '', value, ' ', note));
  byId('totals').append(element);
  return { element, value, note };
});

/** @param {number[][]} steps */
export function sumOfSteps(steps) {
  return SERIES.map((_, series) => steps.reduce((sum, step) => sum + step[series], 0));
}

/** @param {Traffic | undefined} traffic */
function showTotals(traffic) {
  const totals = sumOfSteps(traffic?.steps ?? []);
  const requests = requestsOf(totals);
  for (const [at, count] of [requests, ...seriesOf(totals)].entries()) {
    setText(tiles[at].value, traffic ? figure(count) : '–');
    setText(tiles[at].note, requests > 0 && at > 0 ? percent(count / requests) : '');
  }
  const [, , , would] = totals;
  tiles[tiles.length - 1].element.hidden = would === 0;
  if (traffic && requests > 0) {
    const firstS = Math.min(...traffic.members.map((member) => member.started_unix_s ?? Infinity));
    const rate = requests / (1 + traffic.now_unix_s - Math.max(firstS, traffic.start_unix_s));
    setText(tiles[0].note, rate < 0.1 ? '' : `${short(rate)} a second`);
  }
  setText(byId('chart-empty'), traffic && requests === 0 ? 'No requests in this period.' : '');
}

/** @param {Traffic} traffic */
function trafficGapsOf({ members, departed, start_unix_s }) {
  const texts = [];
  /** @param {Traffic['members']} some */
  const names = (some) => listed(some.map((member) => member.address ?? 'this member'));
  for (const [missing, reason] of Object.entries(MISSING_REASONS)) {
    const some = members.filter((member) => member.missing === missing);
    if (some.length > 0) texts.push(`The requests of ${names(some)} are missing (${reason}).`);
  }
  if (departed && departed.unix_s > start_unix_s) {
    const when = clockTime(departed.unix_s);
    texts.push(`${departed.address} left at ${when}, so its requests are missing.`);
  }
  const firstS = Math.min(...members.map((member) => member.started_unix_s ?? Infinity));
  const fullS = Math.max(start_unix_s, firstS + TOGETHER_S);
  const late = members.filter((member) => (member.started_unix_s ?? 0) > fullS);
  if (late.length > 0) {
    const when = clockTime(Math.max(...late.map((member) => member.started_unix_s ?? 0)));
    texts.push(`Before ${when}, requests of ${names(late)} can be missing because of a restart.`);
  }
  const estimatedS = Math.max(...members.map((member) => member.estimated_until_unix_s ?? 0));
  if (estimatedS > 0) {
    const some = names(members.filter((member) => member.estimated_until_unix_s));
    texts.push(
      `Before ${clockTime(estimatedS)}, some requests of ${some} are spread evenly, because ` +
        'their times were not recorded.',
    );
  }
  const cut = members.filter((member) => member.is_cut);
  if (cut.length > 0) texts.push(`Quiet rules or old marks of ${names(cut)} are left out.`);
  const full = members.filter((member) => member.lacks_room);
  if (full.length > 0) texts.push(`There are too many rules at ${names(full)} to chart this one.`);
  return texts;
}

/**
 * @param {Traffic | undefined} traffic
 * @param {string} [problem] Why there is none.
 */
export function showTraffic(traffic, problem) {
  showTotals(traffic);
  drawChart(traffic);
  setText(byId('chart-unit'), traffic ? `Requests per ${STEP_NAMES[traffic.step_s]}` : '');
  showTrafficGaps(traffic ? trafficGapsOf(traffic) : problem ? [problem] : []);
}

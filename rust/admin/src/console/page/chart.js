// Draws the chart of requests: stacked bars, axes, the marks of bans and reloads, and a tooltip.

import { byId, clockTime, make, short, whole } from './dom.js';

/** @typedef {import('./api.js').Traffic} Traffic */

const SVG = 'http://www.w3.org/2000/svg';
/** The margins of the plot, in pixels. The marks are in the top one. */
const PLOT = { left: 40, top: 20, bottom: 22 };
const LABEL_WIDTH = 76;
/** The times between two labels that read well, in seconds. */
const LABEL_GAPS_S = [30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200, 10_800, 21_600, 43_200];
/** The first three are stacked. The last is part of the allowed requests, so it is a line. */
export const SERIES = [
  { label: 'Allowed', className: 'allowed' },
  { label: 'Delayed', className: 'delayed' },
  { label: 'Denied', className: 'denied' },
  { label: 'Would be denied', className: 'would' },
];

const chartBox = byId('chart');
const chartSvg = /** @type {SVGSVGElement} */ (chartBox.firstElementChild);
const tooltip = byId('tooltip');
const cursorShape = shape('rect', 'cursor', {});

/** @type {Traffic | undefined} */
let charted;
/** The step under the pointer, or that the arrow keys have chosen. */
let pointedStep = /** @type {number | undefined} */ (undefined);

/**
 * The counts of {@link SERIES}. A member counts a delayed request among the allowed too.
 * @param {number[]} totals
 */
export function seriesOf([allowed, delayed, denied, would]) {
  const held = Math.min(delayed, allowed);
  return [allowed - held, held, denied, would];
}

/** @param {number[]} totals */
export function requestsOf([allowed, , denied]) {
  return allowed + denied;
}

/**
 * @param {string} tag
 * @param {string} className
 * @param {Record<string, string | number>} attributes
 */
function shape(tag, className, attributes, text = '') {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries({ ...attributes, class: className })) {
    element.setAttribute(name, String(value));
  }
  element.textContent = text;
  return element;
}

/**
 * Converts steps and counts to pixels. The axis ends at a round number of `tick`s.
 * @param {Traffic} traffic
 */
function scaleOf({ steps }) {
  const peak = Math.max(4, ...steps.map(requestsOf), ...steps.map(([, , , would]) => would));
  const power = 10 ** Math.floor(Math.log10(peak / 4));
  const tick = power * ([1, 2, 5].find((factor) => 5 * factor * power >= peak) ?? 10);
  const most = tick * Math.ceil(peak / tick);
  const right = chartBox.clientWidth;
  const floor = chartBox.clientHeight - PLOT.bottom;
  const stepWidth = (right - PLOT.left) / steps.length;
  const x = (/** @type {number} */ step) => PLOT.left + step * stepWidth;
  const y = (/** @type {number} */ count) => floor - ((floor - PLOT.top) * count) / most;
  return { tick, most, right, floor, stepWidth, x, y };
}

/** @typedef {ReturnType<typeof scaleOf>} Scale */

/**
 * @param {Traffic} traffic
 * @param {Scale} scale
 */
function axesOf({ start_unix_s, step_s, steps }, { tick, most, right, floor, stepWidth, x, y }) {
  const shapes = [];
  for (let count = 0; count <= most; count += tick) {
    const level = Math.round(y(count)) + 0.5;
    const place = { x: PLOT.left - 8, y: level + 3.5, 'text-anchor': 'end' };
    shapes.push(shape('path', 'grid', { d: `M${PLOT.left} ${level}H${right}` }));
    shapes.push(shape('text', '', place, short(count)));
  }
  const gapS = LABEL_GAPS_S.find((gap) => (gap / step_s) * stepWidth >= LABEL_WIDTH) ?? 86_400;
  const zoneS = 60 * new Date().getTimezoneOffset();
  for (const step of steps.keys()) {
    const timeS = start_unix_s + step * step_s;
    if ((timeS - zoneS) % gapS !== 0 || x(step) + LABEL_WIDTH / 3 > right) continue;
    const place = { x: x(step), y: floor + 17, 'text-anchor': 'middle' };
    shapes.push(shape('path', 'grid', { d: `M${x(step)} ${floor}v5` }));
    shapes.push(shape('text', '', place, clockTime(timeS, gapS < 60)));
  }
  return shapes;
}

/**
 * Shades the time before any member had started, which is unknown rather than quiet.
 * @param {Traffic} traffic
 * @param {Scale} scale
 */
function shadeOf({ members, start_unix_s, step_s }, { floor, stepWidth }) {
  const firstS = Math.min(...members.map((member) => member.started_unix_s ?? Infinity));
  const width = Math.floor((firstS - start_unix_s) / step_s) * stepWidth;
  if (width <= 0) return [];
  const box = { x: PLOT.left, y: PLOT.top, width, height: floor - PLOT.top };
  const place = { x: PLOT.left + width - 10, y: PLOT.top + 17, 'text-anchor': 'end' };
  const text = width > 200 ? `Counting began at ${clockTime(firstS)}` : '';
  return [shape('rect', 'before', box), shape('text', '', place, text)];
}

/**
 * @param {Traffic} traffic
 * @param {Scale} scale
 */
function barsOf({ steps }, { floor, stepWidth, x, y }) {
  const gap = stepWidth > 8 ? 3 : 1;
  const shapes = [];
  for (const [step, totals] of steps.entries()) {
    const state = step === steps.length - 1 ? 'unfinished' : '';
    let bottom = floor;
    for (const [series, count] of seriesOf(totals).slice(0, 3).entries()) {
      if (count === 0) continue;
      // One denial among a million requests must still show.
      const height = Math.max(1.5, floor - y(count));
      bottom -= height;
      const box = { x: x(step) + gap / 2, y: bottom, width: stepWidth - gap, height };
      shapes.push(shape('rect', `series ${SERIES[series].className} ${state}`, box));
    }
  }
  const first = steps.findIndex(([, , , would]) => would > 0);
  if (first >= 0) {
    const points = steps.map(([, , , would], step) => `${x(step + 0.5)},${y(would)}`);
    const drawn = points.slice(Math.max(0, first - 1)).join(' ');
    shapes.push(shape('polyline', 'series would', { points: drawn }));
  }
  return shapes;
}

/**
 * @param {Traffic} traffic
 * @param {Scale} scale
 */
function marksOf({ marks }, { floor, x }) {
  const shapes = [];
  for (const [step, [bans, reloads]] of Object.entries(marks)) {
    const middle = x(Number(step) + 0.5);
    if (reloads > 0) {
      shapes.push(shape('path', 'guide', { d: `M${middle} 9V${floor}` }));
      shapes.push(shape('circle', 'mark reload', { cx: middle, cy: 9, r: bans > 0 ? 6 : 3.5 }));
    }
    if (bans > 0) shapes.push(shape('path', 'mark ban', { d: `M${middle} 5l4 4-4 4-4-4z` }));
  }
  return shapes;
}

function drawTooltip() {
  const totals = pointedStep === undefined ? undefined : charted?.steps[pointedStep];
  if (!charted || pointedStep === undefined || !totals) {
    cursorShape.remove();
    return tooltip.replaceChildren();
  }
  const { start_unix_s, step_s, steps, marks } = charted;
  const { floor, right, stepWidth, x } = scaleOf(charted);
  const box = { x: x(pointedStep), y: 0, width: stepWidth, height: floor };
  for (const [name, value] of Object.entries(box)) cursorShape.setAttribute(name, String(value));
  chartSvg.append(cursorShape);
  const fromS = start_unix_s + pointedStep * step_s;
  const to = pointedStep === steps.length - 1 ? 'now' : clockTime(fromS + step_s, step_s < 60);
  const lines = [make('p', 'quiet', `${clockTime(fromS, step_s < 60)} to ${to}`)];
  for (const [series, count] of seriesOf(totals).entries()) {
    const { label, className } = SERIES[series];
    if (className === 'would' && count === 0) continue;
    const name = make('span', '', make('i', `swatch ${className}`), label);
    lines.push(make('p', '', name, ' ', make('strong', '', whole(count))));
  }
  const [bans, reloads] = marks[pointedStep] ?? [0, 0];
  if (bans > 0) lines.push(make('p', 'quiet', 'A ban began'));
  if (reloads > 0) lines.push(make('p', 'quiet', 'A member reloaded'));
  // Equal text is left alone, so that a screen reader stays quiet.
  if (lines.map((line) => line.textContent).join('') !== tooltip.textContent) {
    tooltip.replaceChildren(...lines);
  }
  const after = x(pointedStep + 1) + 8;
  const before = x(pointedStep) - 8 - tooltip.offsetWidth;
  tooltip.style.left = `${after + tooltip.offsetWidth < right ? after : Math.max(0, before)}px`;
}

/** @param {Traffic | undefined} traffic */
export function drawChart(traffic) {
  charted = traffic;
  chartSvg.replaceChildren();
  if (traffic && chartBox.clientWidth > 0) {
    const scale = scaleOf(traffic);
    for (const layer of [shadeOf, axesOf, barsOf, marksOf]) {
      chartSvg.append(...layer(traffic, scale));
    }
  }
  drawTooltip();
}

/** @param {number | undefined} step */
function pointAt(step) {
  const last = (charted?.steps.length ?? 0) - 1;
  pointedStep = step === undefined ? undefined : Math.max(0, Math.min(last, step));
  drawTooltip();
}

/** @param {PointerEvent} event */
function followPointer({ clientX }) {
  if (!charted) return;
  const offset = clientX - chartBox.getBoundingClientRect().left - PLOT.left;
  pointAt(Math.floor(offset / scaleOf(charted).stepWidth));
}

chartBox.addEventListener('pointerdown', followPointer);
chartBox.addEventListener('pointermove', followPointer);
// A finger leaves as soon as it is lifted, so its tooltip stays until the chart loses the focus.
chartBox.addEventListener('pointerleave', ({ pointerType }) => {
  if (pointerType === 'mouse') pointAt(undefined);
});
chartBox.addEventListener('blur', () => pointAt(undefined));
chartBox.addEventListener('keydown', (event) => {
  const from = pointedStep ?? Infinity;
  /** @type {Record<string, number | undefined>} */
  const targets = { ArrowLeft: from - 1, ArrowRight: from + 1, Home: 0, End: Infinity };
  if (event.altKey || event.metaKey || !(event.key in targets || event.key === 'Escape')) return;
  event.preventDefault();
  pointAt(targets[event.key]);
});
new ResizeObserver(() => drawChart(charted)).observe(chartBox);

// "What if?": a rule's keys by the share of their limit in use, and how many another would reach.

import { asFailure, read } from './api.js';
import { byId, counted, make, sentence, setText, short } from './dom.js';
import { textList, timeOfDay, typed, whole } from './dom.js';

/**
 * `shares` has pairs of a share of the limit, in thousandths, and its number of keys. `scanned` is
 * the rows that were read, and all rows.
 * @typedef {{kind: string, limit: number, counts_excess: boolean, has_tiers: boolean,
 *   was_reset: boolean, shares: [number, number][], assumed: number, scanned: [number, number],
 *   took_ms: number}} Census
 */

const FULL = 1_000;
const BIN = 100;
/** A scan is repeated after this many times its duration, so it takes 0.4 % of a core. */
const SCAN_PAUSE = 250;

const slider = typed('slider', HTMLInputElement);
const showCaveats = textList(byId('caveats'));

/** @type {Census | undefined} */
let census;
/** The rule that it is of. */
let censusOf = '';
let nextScanAt = 0;

/**
 * The keys with a share from `least` to just below `end`.
 * @param {Census} of
 * @param {number} least
 */
function keysFrom(of, least, end = Infinity) {
  const within = of.shares.filter(([share]) => share >= least && share < end);
  const [scanned, rows] = of.scanned;
  return Math.round((within.reduce((sum, [, keys]) => sum + keys, 0) * rows) / (scanned || 1));
}

/**
 * The slider's position at today's limit. It moves by one hit, or else by one percent.
 * @param {Census} of
 */
function stepsOf(of) {
  return of.has_tiers ? 100 : Math.min(Math.max(of.limit, 1), 100);
}

/**
 * @param {Census} of
 * @param {number} threshold
 */
function drawHistogram(of, threshold) {
  const bins = Array.from({ length: FULL / BIN + 1 }, (_, at) => {
    const least = at * BIN;
    const end = least < FULL ? least + BIN : Infinity;
    const reached = keysFrom(of, Math.max(least, threshold), end);
    return { least, keys: keysFrom(of, least, end), reached };
  });
  const most = Math.max(1, ...bins.map((bin) => bin.keys));
  const columns = bins.map(({ least, keys, reached }) => {
    const part = make('div', '');
    const column = make('div', 'column', part);
    // A linear scale would hide the few keys that are near their limit.
    column.style.height = `${(7.5 * Math.log1p(keys)) / Math.log1p(most)}rem`;
    part.style.height = `${(100 * reached) / (keys || 1)}%`;
    const label = make('span', 'quiet', least < FULL ? `${least / 10}%` : 'full');
    return make('li', '', short(keys), column, label);
  });
  byId('histogram').replaceChildren(...columns);
}

function drawWhatIf() {
  if (!census) return;
  const steps = stepsOf(census);
  const threshold = Math.floor((FULL * slider.valueAsNumber) / steps);
  const limit = census.has_tiers
    ? `${slider.value}% of each key's own`
    : whole(Math.ceil((census.limit * slider.valueAsNumber) / steps));
  const all = counted(keysFrom(census, 0), 'key');
  const today = whole(keysFrom(census, FULL));
  const reached = whole(keysFrom(census, threshold));
  let text = `A limit of ${limit} would reach ${reached} of ${all}. Today's reaches ${today}.`;
  if (threshold === FULL) {
    const size = census.has_tiers ? '' : ` of ${limit}`;
    text = `Today's limit${size} reaches ${today} of ${all}. Move the slider to try another.`;
  } else if (threshold > FULL && !census.counts_excess) {
    text =
      `Today's limit reaches ${today} of ${all}. Whether a limit of ${limit} would too is not ` +
      'known, since their excess is not counted.';
  }
  slider.ariaValueText = text;
  setText(byId('reach'), text);
  drawHistogram(census, census.counts_excess ? threshold : Math.min(threshold, FULL));
}

/** @param {Census} of */
function caveatsOf(of) {
  const [scanned, rows] = of.scanned;
  const all = [
    'Peaks at other times. This is one moment, and a window that has just begun is nearly empty. ' +
      'To try a limit on a whole log, use gabiond replay.',
  ];
  if (!of.counts_excess) {
    all.unshift("Demand above today's limit, since requests beyond it are not counted.");
  }
  if (of.kind === 'bucket') {
    all.push('The effect of another rate. The slider changes only the burst.');
  }
  if (of.kind === 'concurrency') {
    all.push('Keys without a request at this member. The others count with all their requests.');
  }
  if (of.assumed > 0) {
    const keys = counted(of.assumed, 'key');
    all.push(`The own limits of ${keys}. They count against the default, unless they exceed it.`);
  }
  if (of.was_reset) {
    all.push("Which counters predate this limiter's last reset. They count until they expire.");
  }
  if (scanned < rows) {
    const percent = Math.ceil((100 * scanned) / rows);
    all.push(`The exact numbers. These are estimated from ${percent}% of the table.`);
  }
  return all;
}

/**
 * Scans a rule, unless that was done lately.
 * @param {import('./api.js').Rule} rule
 */
export async function refreshWhatIf(rule) {
  if (rule.id === censusOf && Date.now() < nextScanAt) return;
  const isAnother = rule.id !== censusOf;
  const earlier = census;
  censusOf = rule.id;
  nextScanAt = Infinity;
  if (isAnother) byId('whatif').hidden = true;
  /** @type {Census | undefined} */
  let scan;
  let note;
  try {
    scan = /** @type {Census} */ (
      await read('ui/shares', { rule: rule.name, domain: rule.domain })
    );
    const whose = scan.kind === 'concurrency' ? "This member's" : "The cluster's";
    note = `${whose} keys by the share of their limit in use at ${timeOfDay()} (log scale).`;
  } catch (error) {
    note = sentence(`the keys could not be counted: ${asFailure(error).message}`);
  }
  if (rule.id !== censusOf) return;
  census = scan;
  nextScanAt = Date.now() + SCAN_PAUSE * (scan?.took_ms ?? 0);
  setText(byId('whatif-note'), note);
  byId('whatif').hidden = !scan;
  if (!scan) return;
  if (isAnother || scan.limit !== earlier?.limit) {
    slider.max = String(2 * stepsOf(scan));
    slider.valueAsNumber = stepsOf(scan);
  }
  showCaveats(caveatsOf(scan));
  drawWhatIf();
}

slider.addEventListener('input', drawWhatIf);

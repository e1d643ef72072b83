// The console's addresses. They are fragments, such as `#/rule/edge/shop?range=1h`, so every page
// works below any prefix. A key is named by its id, because its text can be a credential.

import { byId, setText } from './dom.js';

/** @typedef {{page: string, parts: string[], range: string}} Route */

/** @type {Record<string, string>} */
export const RANGE_NAMES = { '5m': 'Last 5 minutes', '1h': 'Last hour', '1d': 'Last 24 hours' };
const PAGES = ['overview', 'rules', 'rule', 'keys', 'key', 'client', 'activity', 'members'];

/** @returns {Route} */
export function currentRoute() {
  const [path, query] = location.hash.replace(/^#\/?/, '').split('?');
  const asked = new URLSearchParams(query).get('range') ?? '';
  const range = Object.hasOwn(RANGE_NAMES, asked) ? asked : '5m';
  const [first, ...parts] = path.split('/');
  const page = first || 'overview';
  try {
    if (PAGES.includes(page)) return { page, parts: parts.map(decodeURIComponent), range };
  } catch {
    // An address with a broken escape names no page.
  }
  return { page: 'missing', parts: [], range };
}

/**
 * @param {string} path
 * @param {string} range
 */
function withRange(path, range) {
  return path.split('?')[0] + (range === '5m' ? '' : `?range=${range}`);
}

/**
 * The address of a page, with the time range that is chosen now.
 * @param {string[]} parts
 */
export function addressOf(...parts) {
  return withRange(`#/${parts.map(encodeURIComponent).join('/')}`, currentRoute().range);
}

/**
 * @param {Element} link
 * @param {boolean} isCurrent
 */
function markCurrent(link, isCurrent) {
  link.ariaCurrent = isCurrent ? 'page' : null;
}

/**
 * Shows the parts of the document that belong to a page, and updates the navigation.
 * @param {Route} route
 */
export function showRoute({ page, range }) {
  document.body.dataset.page = page;
  for (const part of document.querySelectorAll('[data-pages]')) {
    const belongs = part.getAttribute('data-pages')?.split(' ').includes(page) ?? false;
    if (part.matches('#tabs a')) markCurrent(part, belongs);
    else part.toggleAttribute('hidden', !belongs);
  }
  const here = location.hash || '#/';
  for (const link of document.querySelectorAll('a')) {
    const target = link.dataset.range ? here : (link.getAttribute('href') ?? '');
    link.href = withRange(target, link.dataset.range ?? range);
    if (link.matches('.segments a')) markCurrent(link, link.hash === withRange(here, range));
  }
  for (const name of document.querySelectorAll('.range-name')) setText(name, RANGE_NAMES[range]);
}

/**
 * The browser keeps a tab's title in its history, so that never has a key.
 * @param {string} tabTitle
 * @param {string} subtitle
 * @param {(Node | string)[]} heading If it differs from the tab's title.
 */
export function showTitle(tabTitle, subtitle, heading = [tabTitle]) {
  document.title = `${tabTitle} · Gabion`;
  const text = heading.map((part) => (typeof part === 'string' ? part : part.textContent)).join('');
  if (byId('title').textContent !== text) byId('title').replaceChildren(...heading);
  setText(byId('subtitle'), subtitle);
}

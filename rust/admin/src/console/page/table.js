// Tables that are updated in place, and the small parts that their cells share.

import { byId, liveList, make, setText } from './dom.js';

/**
 * A heading and the classes of its cells. A `wide` column is left out on a phone.
 * @typedef {[string, string]} Column
 */

/**
 * The contents of a row's cells, which live on between refreshes.
 * @template T
 * @typedef {{cells: (Node | string)[], update: (item: T) => void}} Cells
 */

/**
 * Returns a function that makes a table show these items, or else a sentence.
 * @template T
 * @param {string} id
 * @param {Column[]} columns
 * @param {(item: T) => string} idOf
 * @param {(item: T) => Cells<T>} create
 * @returns {(items: T[], whenEmpty: string) => void}
 */
export function liveTable(id, columns, idOf, create) {
  const table = byId(id);
  const headings = columns.map(([text, className]) =>
    make('th', className, make('span', className === 'action' ? 'unseen' : '', text)),
  );
  const body = make('tbody', '');
  const empty = make('p', 'empty');
  body.tabIndex = -1;
  table.append(make('thead', '', make('tr', '', ...headings)), body);
  table.after(empty);
  const show = liveList(body, idOf, (item) => {
    const { cells, update } = create(item);
    const all = cells.map((cell, at) => make('td', columns[at][1], cell));
    return { element: make('tr', '', ...all), update };
  });
  return (items, whenEmpty) => {
    show(items);
    table.hidden = items.length === 0;
    empty.hidden = items.length > 0 || whenEmpty === '';
    setText(empty, whenEmpty);
  };
}

/** A text above a bar, and a function that sets both. */
export function meter() {
  const label = make('span', '');
  const fill = make('div', '');
  /**
   * @param {string} text
   * @param {number} share From 0 to 1.
   * @param {string} series The class with the bar's colour.
   */
  const set = (text, share, series) => {
    setText(label, text);
    fill.style.width = `${100 * share}%`;
    fill.className = series;
  };
  return { element: make('div', '', label, make('div', 'bar', fill)), set };
}

/**
 * Turns an element into a badge. Without a text, it is hidden.
 * @param {HTMLElement} element
 * @param {string} text
 * @param {string} [level] `good`, `warning`, `error` or `trial`.
 */
export function setBadge(element, text, level = '') {
  element.className = `badge ${level}`;
  setText(element, text);
  return element;
}

/**
 * Shows a number of denials. Those of a dry run have its colour, since they have not happened.
 * @param {HTMLElement} element
 * @param {string} text
 * @param {boolean} isDryRun
 */
export function setDenials(element, text, isDryRun) {
  element.className = isDryRun ? 'trial' : '';
  element.title = isDryRun ? 'These would have been denied.' : '';
  setText(element, text);
}

/** A link that is the name of its row. */
export function nameLink() {
  return /** @type {HTMLAnchorElement} */ (make('a', 'name'));
}

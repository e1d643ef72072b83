// Builds and updates elements. Text only ever becomes text nodes.

/**
 * @template {HTMLElement} T
 * @param {string} id
 * @param {new () => T} type
 * @returns {T}
 */
export function typed(id, type) {
  const found = document.getElementById(id);
  if (found instanceof type) return found;
  throw new Error(`the page lacks #${id}`);
}

/** @param {string} id */
export function byId(id) {
  return typed(id, HTMLElement);
}

/**
 * @param {string} tag
 * @param {string} className
 * @param {(Node | string)[]} children
 */
export function make(tag, className, ...children) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

/**
 * Leaves equal text alone, so that a selection survives and a screen reader stays quiet.
 * @param {Element} element
 * @param {string} text
 */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * An item of a list that lives on between refreshes.
 * @template T
 * @typedef {{element: HTMLElement, update: (item: T) => void}} View
 */

/**
 * Returns a function that makes a list show these items, each once. Focus stays where it is.
 * @template T
 * @param {HTMLElement} list
 * @param {(item: T) => string} idOf
 * @param {(item: T) => View<T>} create
 * @returns {(items: T[]) => void}
 */
export function liveList(list, idOf, create) {
  /** @type {Map<string, View<T>>} */
  let views = new Map();
  return (items) => {
    const earlier = views;
    views = new Map();
    for (const item of items) {
      if (views.has(idOf(item))) continue;
      const view = earlier.get(idOf(item)) ?? create(item);
      view.update(item);
      views.set(idOf(item), view);
    }
    for (const [id, { element }] of earlier) {
      if (views.has(id)) continue;
      if (element.contains(document.activeElement)) list.focus({ preventScroll: true });
      element.remove();
    }
    /** @type {Element | null} */
    let next = null;
    for (const { element } of [...views.values()].reverse()) {
      // Moving an element takes the focus from it, so the others move around that one.
      const isInPlace = element.parentNode === list && element.nextElementSibling === next;
      if (!isInPlace && !element.contains(document.activeElement)) list.insertBefore(element, next);
      next = element;
    }
  };
}

/** @param {HTMLElement} list */
export function textList(list) {
  return liveList(list, String, (/** @type {string} */ text) => ({
    element: make('li', '', text),
    update() {},
  }));
}

const WHOLE = new Intl.NumberFormat('en', { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat('en', { notation: 'compact' });
const LARGE = new Intl.NumberFormat('en', { notation: 'compact', maximumSignificantDigits: 3 });

/** @param {number} number */
export function whole(number) {
  return WHOLE.format(number);
}

/** @param {number} number */
export function short(number) {
  return SHORT.format(number);
}

/**
 * @param {number} number
 * @param {string} noun
 */
export function counted(number, noun) {
  return `${whole(number)} ${noun}${Math.round(number) === 1 ? '' : 's'}`;
}

/** @param {number} count */
export function times(count) {
  return count === 1 ? 'once' : `${whole(count)} times`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7_200) return `${Math.round(seconds / 60)} min`;
  if (seconds < 172_800) return `${Math.round(seconds / 3_600)} h`;
  return `${Math.round(seconds / 86_400)} days`;
}

/** @param {number} ms */
export function milliseconds(ms) {
  return ms < 1_000 ? `${Math.round(ms)} ms` : `${(ms / 1_000).toFixed(1)} s`;
}

/**
 * A count in full, unless it would not fit a cell.
 * @param {number} number
 */
export function figure(number) {
  return number < 1e6 ? whole(number) : LARGE.format(number);
}

/**
 * Rounds no part to none, and none to all.
 * @param {number} share
 */
export function percent(share) {
  if (share > 0 && share < 0.001) return '<0.1%';
  if (share < 1 && share > 0.999) return '>99.9%';
  return `${Number((100 * share).toFixed(1))}%`;
}

/** @param {string[]} names */
export function listed(names) {
  const first = names.length > 4 ? [...names.slice(0, 3), `${names.length - 3} more`] : names;
  return new Intl.ListFormat('en-GB').format(first);
}

/** @param {number} unixS */
export function clockTime(unixS, hasSeconds = false) {
  const timeStyle = hasSeconds ? 'medium' : 'short';
  return new Date(1_000 * unixS).toLocaleTimeString([], { timeStyle, hourCycle: 'h23' });
}

/**
 * A time of today has no date.
 * @param {number} unixS
 */
export function dateAndTime(unixS) {
  const date = new Date(1_000 * unixS);
  const day = date.toLocaleDateString([], { month: 'short', day: 'numeric' });
  const isToday = date.toDateString() === new Date().toDateString();
  return isToday ? clockTime(unixS, true) : `${day}, ${clockTime(unixS)}`;
}

export function timeOfDay() {
  return clockTime(Date.now() / 1_000, true);
}

/** @param {string} text */
export function sentence(text) {
  // The name of a setting keeps its case.
  const capitalised = text.replace(/^[a-z](?=[a-z']*([ ,]|$))/, (first) => first.toUpperCase());
  return `${capitalised.replace(/\.$/, '')}.`;
}

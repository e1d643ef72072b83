// How a key is named on the page and in an address. A masked key is shown with a short id.

import { make } from './dom.js';
import { addressOf } from './route.js';

const SHORT_ID_DIGITS = 8;

/**
 * The text by which each visited key is looked up, by its id. It is kept only in memory, because
 * it can be a credential. After a reload, the member is asked for the id instead.
 * @type {Map<string, string>}
 */
export const keyTexts = new Map();

/** @param {string} id */
export function shortId(id) {
  return id.slice(0, SHORT_ID_DIGITS);
}

/**
 * Whether a key of the history has the form of a masked one.
 * @param {string} text
 */
export function looksMasked(text) {
  return /(\*{3}.*|^id=)#[0-9a-f]{24}$/.test(text);
}

/**
 * A key's text with the name of its first entry dimmed. The short id of a masked key is the start
 * of the id that logs have.
 * @param {string} text
 * @param {boolean} hasId
 */
export function keyName(text, hasId) {
  const [, masked, id] = (hasId && /^(.*)#([0-9a-f]{24})$/s.exec(text)) || [];
  const shown = masked?.replaceAll('***', '•••') ?? text;
  const valueAt = shown.indexOf('=') + 1;
  const entry = make('span', 'entry', shown.slice(0, valueAt));
  const element = make('span', 'key', entry, make('wbr', ''), shown.slice(valueAt));
  if (id) element.append(' ', make('code', '', shortId(id)));
  element.title = text;
  return element;
}

/**
 * A listed key also ends in its id if its text is cut short, or is that of another key too.
 * @param {import('./api.js').KeyRow} row
 */
export function nameOfRow({ key, id }) {
  return keyName(key, key.endsWith(`#${id}`));
}

/**
 * The page of a row's key, or of its rule if that has one counter for all requests.
 * @param {import('./api.js').KeyRow} row
 */
export function pageOfKey({ entry, id, domain, rule }) {
  return entry === null ? addressOf('rule', domain ?? '', rule) : addressOf('key', id);
}

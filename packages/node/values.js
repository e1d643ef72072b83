// Turns an application's values into the attributes and the cost of a call.
'use strict';

const { inspect } = require('node:util');

/** @typedef {Record<string, string>} Attributes */

const MISSING = '(missing)';
// Replaces a value whose text does not identify it, such as a user object in place of its id.
const OBJECT = '(object)';

// gabiond refuses an oversized call or cost, and a refused call is admitted.
const TOO_LONG = '(too long)';
const MAX_VALUE_BYTES = 65_536;
const MAX_BYTES_PER_UNIT = 3;
const MAX_COST = Number.MAX_SAFE_INTEGER;

/** @param {unknown} value */
function anyTextOf(value) {
  if (typeof value === 'function') return OBJECT;
  try {
    const text = String(value ?? '');
    return typeof value === 'object' && text.includes('[object ') ? OBJECT : text;
  } catch {
    // A parsed query has no toString method, and a parsed body can replace that method.
    return OBJECT;
  }
}

/** @param {unknown} value */
function textOf(value) {
  const text = typeof value === 'string' ? value : anyTextOf(value);
  const mayBeTooLong = text.length * MAX_BYTES_PER_UNIT > MAX_VALUE_BYTES;
  if (mayBeTooLong && Buffer.byteLength(text) > MAX_VALUE_BYTES) return TOO_LONG;
  return text.toWellFormed() || MISSING;
}

/**
 * The text of a limit's key. A list of values makes one key.
 * @param {unknown} key
 */
function keyOf(key) {
  return textOf(Array.isArray(key) ? JSON.stringify(key.map(textOf)) : key);
}

/**
 * @param {unknown} value
 * @returns {value is Record<string, unknown>}
 */
function isDescriptor(value) {
  return Object.prototype.toString.call(value) === '[object Object]';
}

/** @param {unknown} descriptor */
function attributesOf(descriptor) {
  if (!isDescriptor(descriptor)) {
    throw new TypeError('a descriptor must be a plain object such as { user: 42 }');
  }
  /** @type {Attributes} */
  const attributes = {};
  for (const name of Object.keys(descriptor)) {
    attributes[name.toWellFormed()] = textOf(descriptor[name]);
  }
  return attributes;
}

/** @param {unknown} descriptors One descriptor, or a list. */
function attributeSetsOf(descriptors) {
  return Array.isArray(descriptors) ? descriptors.map(attributesOf) : [attributesOf(descriptors)];
}

/**
 * The names whose values were objects. A `key` may also be a list that had an object.
 * @param {Attributes[]} sets
 */
function namesWithObjects(sets) {
  const names = [];
  for (const attributes of sets) {
    for (const name in attributes) {
      const text = attributes[name];
      if (text === OBJECT || (name === 'key' && text.includes(`"${OBJECT}"`))) names.push(name);
    }
  }
  return names;
}

/** @param {unknown} cost */
function hitsOf(cost) {
  if (typeof cost !== 'number' || !(cost >= 0)) {
    throw new RangeError(`a cost must be a number of at least 0, not ${inspect(cost)}`);
  }
  return Math.ceil(Math.min(cost, MAX_COST));
}

module.exports = {
  MISSING,
  attributeSetsOf,
  attributesOf,
  hitsOf,
  isDescriptor,
  keyOf,
  namesWithObjects,
  textOf,
};

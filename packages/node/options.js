// Checks options, since JavaScript would ignore a misspelt option and apply the default.
'use strict';

/**
 * Throws unless `options` is an object that has only the known names.
 * @param {string} caller
 * @param {unknown} options
 * @param {string[]} known
 */
function checkOptions(caller, options, known) {
  const usage = `the options of ${caller} are { ${known.join(', ')} }`;
  if (typeof options !== 'object' || options === null) {
    throw new TypeError(`${usage}, in an object`);
  }
  const unknown = Object.keys(options).find((name) => !known.includes(name));
  if (unknown !== undefined) throw new TypeError(`unknown option '${unknown}'; ${usage}`);
}

module.exports = { checkOptions };

// The part of the package that needs no framework. index.d.ts documents it.
'use strict';

const { Client } = require('./client.js');
const { GabionError } = require('./errors.js');
const { Limiter } = require('./limiter.js');
const { MISSING } = require('./values.js');

module.exports = { Client, GabionError, Limiter, MISSING };

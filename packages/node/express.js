// The Express middleware. express.d.ts documents it.
'use strict';

const { Client } = require('./index.js');
const { checkOptions } = require('./options.js');

/** @import { Request, Response } from 'express' */
/** @import * as api from './express.js' */

// A server that listens on IPv6 reports the IPv4 client 10.0.0.1 as ::ffff:10.0.0.1.
// Some proxies add the client's port, which changes with each connection.
const DECORATED_ADDRESS = /^(?:(?:::ffff:)?(\d+\.[\d.]+)|\[(.+)\])(?::\d+)?$/;

/** @type {typeof api.byAddress} */
function byAddress(req) {
  return { address: req.ip?.replace(DECORATED_ADDRESS, '$1$2') };
}

/** @type {typeof api.rateLimit} */
function rateLimit(options = {}) {
  checkOptions('rateLimit()', options, ['key', 'cost', 'client']);
  const { key = byAddress, cost = () => 1, client = new Client() } = options;

  /**
   * Returns whether the request goes on to its handler.
   * @param {Request} req
   * @param {Response} res
   */
  async function admit(req, res) {
    const decision = await client.check(await key(req, res), { cost: await cost(req, res) });
    // The client has left, or other middleware has answered, while the request waited.
    if (res.closed || res.headersSent) {
      await client.finish(decision, { cost: 0 });
      return false;
    }
    res.set(decision.headers);
    if (!decision.allowed) {
      res.status(429).type('text/plain').send('Too Many Requests\n');
      return false;
    }
    res.locals.gabion = decision;
    if (decision.slot) res.once('close', () => client.finish(decision));
    return true;
  }

  // Express 4 does not handle a rejected promise.
  return (req, res, next) => {
    admit(req, res).then((isAdmitted) => isAdmitted && next(), next);
  };
}

module.exports = { byAddress, rateLimit };

// An Express application with the options of limits.py, behind a proxy on loopback.
'use strict';

const express = require(process.env.EXPRESS ?? 'express');
const { Client } = require('gabion');
const { byAddress, rateLimit } = require('gabion/express');

function key(req) {
  if (req.path.startsWith('/open')) return [];
  if (req.path === '/address') return byAddress(req);
  if (req.path === '/queued') return { vendor: req.get('x-user') };
  if (req.path.startsWith('/job')) return { job: req.get('x-user') };
  if (req.path === '/capitals') return { user: req.get('X-User') };
  return { user: req.get('x-user') };
}

const cost = (req) => Number(req.get('x-cost') ?? 1);

const app = express();
app.set('trust proxy', 'loopback');
app.use((req, res, next) => {
  if (req.path === '/queued') res.on('close', () => console.log('a queued request has closed'));
  next();
});
app.use(rateLimit({ key, cost, client: new Client({ timeoutMs: 120_000 }) }));
app.get('/job/fail', () => {
  throw new Error('the handler fails');
});
app.get('/remaining', (req, res) => res.send(`${res.locals.gabion.remaining}`));
app.use((req, res) => res.send('hello'));
app.listen({ fd: Number(process.argv[2]) });

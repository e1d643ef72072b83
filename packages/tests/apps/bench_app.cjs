// Express under each limiter of bench.py, which the header x-limiter selects.
// They share a process, because two Node processes differ by more than a limiter costs.
'use strict';

const express = require('express');
const { rateLimit: expressRateLimit } = require('express-rate-limit');
const { Client } = require('gabion');
const { Limiter, rateLimit } = require('gabion/express');
const Redis = require('ioredis');
const { RedisStore } = require('rate-limit-redis');
const { RateLimiterRedis } = require('rate-limiter-flexible');

const LIMIT = 1e8;
const redis = new Redis(process.env.REDIS_URL);
const user = (req) => req.get('x-user');
const store = new RedisStore({ sendCommand: (...words) => redis.call(...words) });
const counts = new RateLimiterRedis({ storeClient: redis, points: LIMIT, duration: 3600 });
const client = new Client({ url: process.env.BENCH_URL });

function flexible(req, res, next) {
  counts.consume(user(req)).then((left) => {
    res.setHeader('x-ratelimit-limit', LIMIT);
    res.setHeader('x-ratelimit-remaining', left.remainingPoints);
    res.setHeader('x-ratelimit-reset', Math.ceil(left.msBeforeNext / 1000));
    next();
  }, next);
}

const limiters = {
  none: (req, res, next) => next(),
  "Gabion's middleware": rateLimit({ key: (req) => ({ bench: user(req) }), client }),
  "Gabion's Limiter": new Limiter('express').limit(`${LIMIT}/hour`, { key: user }),
  'express-rate-limit': expressRateLimit({ limit: LIMIT, keyGenerator: user, store }),
  'rate-limiter-flexible': flexible,
};

express()
  .use((req, res, next) => limiters[req.headers['x-limiter']](req, res, next))
  .get('/', (req, res) => res.send('hello'))
  .listen({ fd: Number(process.argv[2]) });

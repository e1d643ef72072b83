// Tests of the Node package that need no server. test_node_process.py runs them with node:test.
import assert from 'node:assert/strict';
import { AsyncLocalStorage } from 'node:async_hooks';
import { once } from 'node:events';
import { cpSync, readdirSync } from 'node:fs';
import { createRequire } from 'node:module';
import { createServer } from 'node:net';
import { createInterface } from 'node:readline';
import { after, before, describe, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';

import express from 'express';
import Fastify from 'fastify';
import { Client, GabionError, Limiter } from 'gabion';
import { Limiter as ExpressLimiter, rateLimit } from 'gabion/express';
import { Limiter as FastifyLimiter } from 'gabion/fastify';
import { decisionOf, Limiter as FetchLimiter } from 'gabion/fetch';
import { freshLimits, noLimits } from 'gabion/testing';

const quiet = { warn() {} };
const request = (init) => new Request('http://shop.test/', init);

/** Waits for a state of gabiond that follows an event without being reported. */
async function until(condition) {
  while (!(await condition())) await sleep(5);
}

async function listening(t, app) {
  const server = app.listen(0, '127.0.0.1');
  await once(server, 'listening');
  t.after(() => server.close());
  return `http://127.0.0.1:${server.address().port}`;
}

test('a mistake in a limit throws at once', () => {
  const limiter = new Limiter('shop');
  for (const rate of ['5', '5/fortnight', '0/minute', '5/minute;', '5/2 years', 5]) {
    assert.throws(() => limiter.limit(rate), /is not a rate/);
  }
  assert.throws(() => new Limiter({ default: '5/minute' }), /needs the application's name/);
  assert.throws(() => new Limiter('shop', { windowMs: 1 }), /unknown option 'windowMs'/);
  assert.throws(() => new Limiter('shop', { enabled: 'false' }), /true or false/);
  assert.throws(() => limiter.limit({}), /needs a rate/);
  assert.throws(() => limiter.limit('1/day', { key: 'user' }), /key must be a function/);
  assert.throws(() => limiter.limit('1/day', { rules: ['a'] }), /only key and cost/);
  assert.throws(() => limiter.limit({ concurrency: 0 }), /concurrency must be/);
  assert.throws(() => new FetchLimiter('shop').limit('1/day'), /needs a name/);
  limiter.limit('1/day', { name: 'same' });
  limiter.limit('1 per day', { name: 'same' });
  assert.throws(() => limiter.limit('2/day', { name: 'same' }), /with other options/);
  assert.throws(() => new Limiter('shop', { policy: 'absent.yaml' }), GabionError);
});

test('implied names are unique in an application, and stay when it is built again', () => {
  const build = () => {
    const first = new Limiter('names');
    const second = new Limiter('names');
    return [first, second, first].map((limiter) => limiter.limit('2/hour'));
  };
  const names = ['2-per-hour', '2-per-hour-2', '2-per-hour-3'];
  assert.deepEqual(build(), names);
  assert.deepEqual(build(), names);
  assert.equal(new Limiter('names').limit('2/hour'), '2-per-hour-4');
  assert.equal(new Limiter('other').limit('2/hour'), '2-per-hour');
});

test('a plain key under an unknown name is an error that has the name', async () => {
  const { client } = new Limiter('shop');
  await assert.rejects(client.usage('logn', 'ann'), /no limit named 'logn'/);
  await assert.rejects(client.reset('logn', ['ann', 7]), /no limit named 'logn'/);
  await assert.rejects(client.wait('ann', { rules: ['logn'] }), /no limit named 'logn'/);
});

test('limits are renewed once in ten seconds, and a refusal fails no request', async (t) => {
  const renewals = [];
  let knowsLimits = false;
  const answerOf = (path, { renews }) => {
    if (path === '/limits') {
      renewals.push(renews);
      if (renews) return '400 {"code":"invalid_request","error":"unknown field"}';
      knowsLimits = true;
    }
    if (!knowsLimits) return '404 {"code":"unknown_rule","error":"unknown rule"}';
    return '200 {"allowed":true,"headers":{}}';
  };
  const server = createServer(async (socket) => {
    await once(socket, 'data');
    socket.write('HTTP/1.1 101 Switching Protocols\r\nupgrade: gabion\r\n\r\n');
    createInterface(socket).on('line', (line) => {
      const [, id, path, body] = /^(\d+) (\S+) (.*)/.exec(line) ?? [];
      socket.write(id ? `${id} ${answerOf(path, JSON.parse(body))}\n` : '\n');
    });
  });
  const limiter = new Limiter('renewed', { url: await listening(t, server), onError: 'deny' });
  t.after(() => limiter.client.close());
  const rules = [limiter.limit('9/year')];
  let nowMs = Math.ceil(performance.now());
  t.mock.method(performance, 'now', () => nowMs);
  const renewalsAfter = async (ms) => {
    nowMs += ms;
    const calls = [1, 2, 3].map((key) => limiter.client.check(key, { rules }));
    for (const decision of await Promise.all(calls)) assert.equal(decision.allowed, true);
    return renewals.splice(0);
  };
  assert.deepEqual(await renewalsAfter(0), [undefined]);
  for (let round = 0; round < 2; round += 1) {
    assert.deepEqual(await renewalsAfter(9999), []);
    assert.deepEqual(await renewalsAfter(1), [true]);
  }
  knowsLimits = false;
  assert.deepEqual(await renewalsAfter(0), [undefined]);
  limiter.limit('8/year');
  assert.deepEqual(await renewalsAfter(10_000), [undefined]);
});

test('each test has fresh counts, or no limits, and leaves no state', async () => {
  const limiter = new Limiter('shop', { url: 'unix:absent' });
  const rules = [limiter.limit('1/year')];
  const isAllowed = async () => (await limiter.client.check('ann', { rules })).allowed;
  for (let round = 0; round < 2; round += 1) {
    await using fresh = freshLimits();
    assert.deepEqual([await isAllowed(), await isAllowed()], [true, false]);
    {
      using off = noLimits();
      assert.equal(await isAllowed(), true);
      assert.equal((await limiter.client.usage(rules[0], 'ann')).used, 0);
      assert.equal(await limiter.client.reset(rules[0], 'ann'), false);
    }
    assert.equal(await isAllowed(), false);
  }
  assert.deepEqual(readdirSync(process.env.TMPDIR), []);
});

describe('with one gabiond', () => {
  let limits;
  before(() => void (limits = freshLimits({ policy: 'policy.json' })));
  after(() => limits.end());

  test('rates have their names and periods', async () => {
    const { client } = new Limiter('unused');
    assert.equal((await client.check({ user: 'ann' })).rule, 'per-user');
    const limiter = new Limiter('rates');
    const expected = [
      ['5/minute', '5-per-minute', 5, 60],
      ['5 per minute', '5-per-minute-2', 5, 60],
      ['10/2 hours', '10-per-2-hours', 10, 7200],
      ['7/2 weeks', '7-per-2-weeks', 7, 14 * 86_400],
      ['100r/m', '100-per-minute', 100, 60],
      ['2.5k/mo', '2.5k-per-month', 2500, 30 * 86_400],
    ];
    const names = expected.map(([rate]) => limiter.limit(rate));
    for (const [index, [, name, limit, periodS]] of expected.entries()) {
      const decision = await limiter.client.check('ann', { rules: [names[index]] });
      assert.deepEqual([decision.rule, decision.limit], [name, limit]);
      assert.ok(decision.resetMs <= periodS * 1000);
    }
  });

  test('the client reads, resets and waits under a limit from code', async () => {
    const limiter = new Limiter('client');
    const { client } = limiter;
    const rules = [limiter.limit('9/year;1/365 days', { name: 'both', key: () => '' })];
    await client.check(['ann', 7], { rules });
    assert.equal((await client.check(['ann', 7], { rules })).rule, 'both:2');
    assert.equal((await client.usage('both', ['ann', 7])).remaining, 8);
    await assert.rejects(client.wait(['ann', 7], { rules, timeoutMs: 20 }), /timed out/);
    assert.equal(await client.reset('both', ['ann', 7]), true);
    assert.equal((await client.wait(['ann', 7], { rules })).remaining, 0);
    await assert.rejects(client.wait('bob', { rules, cost: 2 }), /can never fit/);
  });

  test('a busy event loop is no timeout, and concurrent calls get their own answers', async () => {
    const client = new Client({ timeoutMs: 500, onError: 'deny' });
    await client.check({ user: 'first' });
    const costs = Array.from({ length: 1000 }, (_, index) => (index % 6) + 1);
    const calls = costs.map((cost, index) => client.check({ user: `é${index}` }, { cost }));
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 700);
    const remaining = (await Promise.all(calls)).map((decision) => decision.remaining);
    assert.deepEqual(remaining, costs.map((cost) => 6 - cost));
  });

  test('a wrapped handler keeps its arguments, and may return immutable headers', async () => {
    const limiter = new FetchLimiter('wrap', { default: '9/year', proxies: 1 });
    const handler = limiter.limit('2/year', { name: 'two' })((given, { to }) => {
      return Response.redirect(`${to}${decisionOf(given).remaining}`);
    });
    const same = request({ headers: { 'x-forwarded-for': '192.0.2.1, 192.0.2.2' } });
    const send = (given) => limiter.wrap(handler)(given, { to: 'http://shop.test/' });
    const { status, headers } = await send(same);
    assert.deepEqual([status, headers.get('location')], [302, 'http://shop.test/1']);
    assert.equal(headers.get('x-ratelimit-remaining'), '1');
    assert.equal((await send(same)).status, 302);
    const denial = await send(request({ headers: { 'x-forwarded-for': '192.0.2.2' } }));
    assert.deepEqual([denial.status, await denial.text()], [429, 'Too Many Requests\n']);
    assert.equal((await limiter.client.usage('default', '192.0.2.2')).used, 2);
  });

  test('a slot lasts until a streamed body ends, fails or is cancelled', async () => {
    const limiter = new FetchLimiter('stream', { key: () => 'ann' });
    const used = async () => (await limiter.client.usage('job', 'ann')).used;
    let source;
    const handler = limiter.limit({ name: 'job', concurrency: 1 })(() => {
      return new Response(new ReadableStream({ start: (given) => void (source = given) }));
    });
    const endings = [
      (response) => Promise.all([source.close(), response.text()]),
      (response) => assert.rejects(Promise.all([source.error(new Error()), response.text()])),
      (response) => response.body.cancel(),
    ];
    for (const end of endings) {
      const response = await handler(request());
      assert.equal(await used(), 1);
      await end(response);
      await until(async () => (await used()) === 0);
    }
    await handler(request({ method: 'HEAD' }));
    await until(async () => (await used()) === 0);
  });

  test('a default or a policy that no request meets is reported once', async (t) => {
    const frameworks = [
      [ExpressLimiter, (limiter) => limiter.middleware(), async (limit) => {
        await fetch(await listening(t, express().use(limit)));
      }],
      [FetchLimiter, (limiter) => limiter.wrap(), (limit) => {
        return limit(() => new Response())(request());
      }],
      [FastifyLimiter, (limiter) => Fastify().register(limiter.plugin), (onRequest) => {
        return Fastify().get('/', { onRequest }, async () => '').inject('/');
      }],
    ];
    const own = { name: 'own', concurrency: 99 };
    const cases = [
      [{ default: '9/year' }, own, false, ['default']],
      [{ default: '9/year' }, own, true, []],
      [{ policy: 'policy.json' }, own, false, ['policy']],
      [{ policy: 'policy.json' }, { rules: ['per-user'] }, false, []],
    ];
    for (const [Class, apply, serve] of frameworks) {
      for (const [options, terms, isApplied, expected] of cases) {
        const named = [];
        const warn = (text) => named.push(...(/Limiter's (\w+); add/.exec(text)?.slice(1) ?? []));
        const limiter = new Class('unapplied', { ...options, logger: { warn } });
        if (isApplied) await apply(limiter);
        await serve(limiter.limit(terms));
        await serve(limiter.limit(terms));
        assert.deepEqual(named, expected);
      }
    }
  });

  test('an empty list as the key skips a limit, unless that has statuses', async () => {
    const limiter = new FetchLimiter('empty', { key: () => [], logger: quiet });
    for (const [name, statuses, last] of [['plain', undefined, 401], ['login', [401], 429]]) {
      const limit = limiter.limit('1/year', { name, statuses });
      const handler = limit(() => new Response(null, { status: 401 }));
      await handler(request());
      assert.equal((await handler(request())).status, last);
    }
  });

  test("Fastify's inject releases a slot without the plugin", async () => {
    const limiter = new FastifyLimiter('inject');
    const onRequest = limiter.limit({ concurrency: 1 });
    const app = Fastify().get('/', { onRequest }, async ({ gabion }) => gabion.rule);
    for (let count = 0; count < 2; count += 1) {
      assert.equal((await app.inject('/')).body, '1-at-once');
    }
  });

  test('a handler keeps its context, and can state the cost after its response', async (t) => {
    const storage = new AsyncLocalStorage();
    const client = new Client();
    const limit = () => rateLimit({ key: () => ({ model: 'large' }), cost: 10 });
    const app = express().use((req, res, next) => storage.run(req.path, next));
    app.use(limit(), limit(), (req, res) => {
      res.send(storage.getStore());
      client.finish(res.locals.gabion, { cost: 30 });
    });
    const url = await listening(t, app);
    for (const path of ['/a', '/b']) assert.equal(await (await fetch(url + path)).text(), path);
    await until(async () => (await client.usage('tokens', { model: 'large' })).used === 60);
  });

  test('a slot is released if its handler drops the request', async (t) => {
    const limiter = new ExpressLimiter('dropped', { key: () => 'ann' });
    const limit = limiter.limit({ name: 'job', concurrency: 1 });
    const app = express().get('/destroy', limit, (req, res) => res.destroy());
    const url = await listening(t, app.get('/drop', limit, (req) => req.socket.destroy()));
    const isFree = async () => (await limiter.client.usage('job', 'ann')).used === 0;
    await assert.rejects(fetch(`${url}/destroy`));
    await until(isFree);
    await assert.rejects(fetch(`${url}/drop`));
    await until(() => (globalThis.gc(), isFree()));
  });

  test("a denial in a mounted application reaches its parent's error handler", async (t) => {
    const limiter = new ExpressLimiter('mounted');
    const app = express().use(express().use(limiter.limit('1/year', { cost: 2 })));
    app.use((error, req, res, next) => (error.decision ? res.send('handled') : next(error)));
    const response = await fetch(await listening(t, app));
    assert.deepEqual([response.status, await response.text()], [429, 'handled']);
  });

  test('a second copy of the package shares the state of the first', async () => {
    cpSync('node_modules/gabion', 'copy', { recursive: true, dereference: true });
    const copy = createRequire(import.meta.url)('./copy/index.js');
    const decision = await new copy.Client().check({ job: 'copied' });
    await new Client().finish(decision);
    assert.equal((await new Client().usage('parallel', { job: 'copied' })).used, 0);
    assert.ok(decision.slot);
  });
});

test('without a verdict, onError decides, and a disabled Limiter asks nobody', async () => {
  const options = { url: 'unix:absent', timeoutMs: 20, default: '1/year', logger: quiet };
  const statusUnder = async (more) => {
    const handler = new FetchLimiter('shop', { ...options, ...more }).wrap(() => new Response());
    return (await handler(request())).status;
  };
  assert.equal(await statusUnder({}), 200);
  assert.equal(await statusUnder({ onError: 'deny' }), 503);
  assert.equal(await statusUnder({ onError: 'deny', enabled: false }), 200);
});

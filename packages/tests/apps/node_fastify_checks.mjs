// Tests when limits run among Fastify's hooks. test_node_process.py runs them with node:test.
import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { setImmediate as turn } from 'node:timers/promises';

import cors from '@fastify/cors';
import Fastify from 'fastify';
import { Limiter } from 'gabion/fastify';
import { freshLimits } from 'gabion/testing';

const limits = freshLimits();
after(() => limits.end());

let count = 0;
const limiterWith = (options) => new Limiter(`hooks-${(count += 1)}`, options);
const key = (request) => request.user.id;
const hello = async () => 'hello';

async function statuses(app, ...requests) {
  const found = [];
  for (const request of requests) found.push((await app.inject(request)).statusCode);
  return found;
}

async function signIn(request, reply) {
  if (request.query.user) request.user = { id: request.query.user };
  else reply.code(401).send('who?');
}

test('a default with a key sees the user, and counts a stranger by address', async () => {
  for (const stage of ['onRequest', 'preValidation', 'preHandler']) {
    const limiter = limiterWith({ default: '1/year', key });
    const app = Fastify().register(limiter.plugin).get('/', { [stage]: signIn }, hello);
    const found = await statuses(app, '/?user=a', '/?user=a', '/?user=b', '/', '/');
    assert.deepEqual(found, [200, 429, 200, 401, 429]);
  }
});

test('a policy sees the user of a later hook', async () => {
  const app = Fastify().register(limiterWith({ policy: 'policy.json' }).plugin);
  app.register(async (child) => child.addHook('preHandler', signIn).get('/', hello));
  const found = await statuses(app, ...Array(7).fill('/?user=a'), '/?user=b');
  assert.deepEqual(found.slice(5), [200, 429, 200]);
});

test('a limit without a function denies before the hooks, and ends the other limits', async () => {
  const limiter = limiterWith({ default: '1/year' });
  let calls = 0;
  const onRequest = limiter.limit('9/year', { key: () => (calls += 1) });
  const preHandler = async () => void (calls += 1);
  const app = Fastify().register(limiter.plugin).get('/', { onRequest, preHandler }, hello);
  assert.deepEqual([await statuses(app, '/', '/'), calls], [[200, 429], 2]);
});

test('an invalid request counts, at a cost of 1 if its cost fails', async () => {
  for (const cost of [(request) => request.user.cost, () => NaN]) {
    const onRequest = limiterWith().limit('2/year', { cost });
    const schema = { querystring: { type: 'object', required: ['item'] } };
    const app = Fastify().get('/', { onRequest, schema }, hello);
    assert.deepEqual(await statuses(app, '/', '/', '/'), [400, 400, 429]);
  }
});

test('an unknown path counts, and a preflight that CORS answers does not', async () => {
  const limiter = limiterWith({ default: '2/year', key: () => undefined });
  const app = Fastify().register(cors).register(limiter.plugin);
  const headers = { origin: 'https://shop.test', 'access-control-request-method': 'GET' };
  const preflight = { method: 'OPTIONS', url: '/', headers };
  const found = await statuses(app, preflight, '/a', '/b', '/c', preflight);
  assert.deepEqual(found, [204, 404, 404, 429, 204]);
});

test("a limit that the application's own hook calls runs at once", async () => {
  const limit = limiterWith().limit('1/year', { key: () => 'ann' });
  const app = Fastify().get('/', { onRequest: (...given) => limit(...given) }, hello);
  assert.deepEqual(await statuses(app, '/', '/'), [200, 429]);
});

const refusals = {
  sends: (reply) => void reply.code(401).send({ wrong: true }),
  returns: (reply) => reply.code(401).send({ wrong: true }),
  throws: () => Promise.reject(Object.assign(new Error('wrong'), { statusCode: 401 })),
};
const places = {
  before: (limit, check) => ({ onRequest: limit, preHandler: check }),
  after: (limit, check) => ({ preHandler: [check, limit] }),
};
const denials = {
  'error handler': undefined,
  onDenied: (request, reply) => turn().then(() => reply.send('later')),
};

async function guessPasswords(refuse, place, onDenied, accountOf) {
  const limit = limiterWith({ onDenied }).limit('2/year', { key: accountOf, statuses: [401] });
  const check = async (request, reply) => {
    if (request.query.right) return void reply.header('set-cookie', 'session=1');
    return refuse(reply.header('www-authenticate', 'Basic'));
  };
  let served = 0;
  const app = Fastify().setErrorHandler(async (error, request, reply) => {
    reply.code(error.statusCode).send({ handled: error.message });
  });
  app.register(async (child) => child.get('/', place(limit, check), async () => (served += 1)));
  assert.deepEqual(await statuses(app, '/', '/?right=1', '/?right=1', '/'), [401, 200, 200, 401]);
  const seen = async (url) => {
    const { statusCode, body, headers } = await app.inject(url);
    return [statusCode, body, Object.keys(headers).sort()];
  };
  const wrong = await seen('/');
  assert.deepEqual(await seen('/?right=1'), wrong);
  assert.deepEqual([wrong[0], served], [429, 2]);
}

for (const [how, refuse] of Object.entries(refusals)) {
  for (const [where, place] of Object.entries(places)) {
    for (const [who, onDenied] of Object.entries(denials)) {
      test(`a limit ${where} a hook that ${how} hides the password, with ${who}`, async () => {
        await guessPasswords(refuse, place, onDenied, () => 'ann');
        await guessPasswords(refuse, place, onDenied, undefined);
      });
    }
  }
}

// One application in each framework of the Node package, which $FRAMEWORK selects. It runs as
// $WORKERS processes. The header x-user signs a user in, and x-errors selects an error handler.
import cluster from 'node:cluster';
import { once } from 'node:events';
import { existsSync } from 'node:fs';
import { createServer } from 'node:http';
import { setTimeout as sleep } from 'node:timers/promises';

const { FRAMEWORK, WORKERS = 0 } = process.env;
const listenOn = { fd: Number(process.argv[2]) };
const options = { policy: 'policy.json', default: '1000/year' };

/** The limit of each path. `header` reads a header from the first argument of `key`. */
function limitsOf(limiter, header) {
  const key = async (request) => header(request, 'x-key');
  const cost = async (request) => Number(header(request, 'x-cost') ?? 1);
  const limit = (name, rate, more) => limiter.limit(rate, { name, key, ...more });
  return {
    '/three': [limit('three', '3/year', { cost })],
    '/twice': [limit('three', '3/year'), limit('three', '3/year'), limit('roomy', '50/year')],
    '/address': [limit('address', '2/year', { key: undefined })],
    '/login': [limit('login', '2/year', { statuses: [401] })],
    '/job': [limiter.limit({ name: 'job', concurrency: 1, key })],
    '/hooked': [limit('hooked', '1/year')],
    '/body': [limiter.limit({ rules: ['body'], key: async (r) => ({ shopper: await key(r) }) })],
    '/queued': [limiter.limit({ rules: ['queue'], key: async (r) => ({ vendor: await key(r) }) })],
    '/items/:id': [limiter.limit({ rules: ['route'], key: () => ({ shelf: 1 }) })],
    '/open': [],
  };
}

/** Works until the file that x-until names exists, and returns the status to answer with. */
async function work(header) {
  const until = header('x-until');
  if (until) console.log(`working until ${until}`);
  while (until && !existsSync(until)) await sleep(5);
  if (header('x-status') === 'throw') throw new Error('the handler fails');
  return Number(header('x-status') ?? 200);
}

const isHooked = (decision) => decision.rule === 'hooked';
const describe = (error) => `handled ${error.status} of ${error.decision?.rule}`;
const userOf = (id) => (id ? { id } : undefined);

async function inExpress() {
  const { default: express } = await import(FRAMEWORK);
  const { default: cors } = await import('cors');
  const { Limiter } = await import('gabion/express');
  const onDenied = (req, res, decision) => isHooked(decision) && res.status(402).send('pay');
  const limiter = new Limiter('shop', { ...options, onDenied });
  const app = express().set('trust proxy', process.env.TRUST === 'all');
  app.use(cors({ preflightContinue: true }), (req, res, next) => {
    req.user = userOf(req.get('x-user'));
    next();
  });
  app.use(limiter.middleware());
  for (const [path, limits] of Object.entries(limitsOf(limiter, (req, name) => req.get(name)))) {
    app.all(path, ...limits, (req, res, next) => {
      const answer = (status) => res.status(status).send(`${process.pid}`);
      work((name) => req.get(name)).then(answer, next);
    });
  }
  app.use((error, req, res, next) => {
    if (req.get('x-errors')) res.status(500).send(describe(error));
    else next(error);
  });
  return createServer(app);
}

async function inFastify() {
  const { default: Fastify } = await import('fastify');
  const { Limiter } = await import('gabion/fastify');
  const onDenied = (request, reply, decision) => isHooked(decision) && reply.code(402).send('pay');
  const limiter = new Limiter('shop', { ...options, onDenied });
  const app = Fastify({ trustProxy: process.env.TRUST === 'all' });
  await app.register(import('@fastify/cors'), { preflightContinue: true, strictPreflight: false });
  app.addHook('onRequest', async (request) => {
    request.user = userOf(request.headers['x-user']);
  });
  await app.register(limiter.plugin);
  app.setErrorHandler((error, request, reply) => {
    if (!request.headers['x-errors']) throw error;
    reply.code(500).send(describe(error));
  });
  const header = (request, name) => request.headers[name];
  for (const [path, [first, ...rest]] of Object.entries(limitsOf(limiter, header))) {
    app.all(path, { onRequest: first, preHandler: rest }, async (request, reply) => {
      reply.code(await work((name) => request.headers[name]));
      return `${process.pid}`;
    });
  }
  await app.ready();
  return app.server;
}

async function inHono() {
  const { Hono } = await import('hono');
  const { cors } = await import('hono/cors');
  const { createAdaptorServer } = await import('@hono/node-server');
  const { Limiter } = await import('gabion/fetch');
  const onDenied = (c, decision) => (isHooked(decision) ? c.text('pay', 402) : undefined);
  const limiter = new Limiter('shop', { ...options, onDenied });
  const app = new Hono();
  const withCors = cors();
  app.use((c, next) => {
    c.set('user', userOf(c.req.header('x-user')));
    return c.req.method === 'OPTIONS' ? next() : withCors(c, next);
  });
  app.use(limiter.middleware());
  app.onError((error, c) => {
    if (c.req.header('x-errors')) return c.text(describe(error), 500);
    return error.getResponse?.() ?? c.text('failed', 500);
  });
  for (const [path, limits] of Object.entries(limitsOf(limiter, (c, name) => c.req.header(name)))) {
    app.all(path, ...limits.map((limit) => limit.middleware), async (c) => {
      return c.text(`${process.pid}`, await work((name) => c.req.header(name)));
    });
  }
  return createAdaptorServer({ fetch: app.fetch });
}

if (cluster.isPrimary && WORKERS > 0) {
  const workers = Array.from({ length: WORKERS }, () => cluster.fork());
  cluster.once('exit', (worker, code) => code && process.exit(code));
  process.once('SIGTERM', async () => {
    for (const worker of workers) worker.process.kill();
    await Promise.all(workers.map((worker) => once(worker, 'exit')));
    process.exit();
  });
} else {
  const server = await ({ fastify: inFastify, hono: inHono }[FRAMEWORK] ?? inExpress)();
  server.prependListener('request', (req) => {
    req.socket.once('close', () => console.log(`closed ${req.headers['x-key']}`));
  });
  server.listen(listenOn, () => console.log('listening'));
}

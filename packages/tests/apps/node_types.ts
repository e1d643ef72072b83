// Uses the Node package as a TypeScript application does. Only tools/lint reads this file.
import express from 'express';
import Fastify from 'fastify';
import { Client, Limiter } from 'gabion';
import { byAddress, Limiter as ExpressLimiter, rateLimit } from 'gabion/express';
import { Limiter as FastifyLimiter } from 'gabion/fastify';
import { Limiter as FetchLimiter } from 'gabion/fetch';
import { freshLimits } from 'gabion/testing';
import { type Context, Hono } from 'hono';

interface Customer {
  id: string;
}

export async function client(customer: Customer) {
  await using limits = freshLimits();
  await new Client().check(customer);
  // @ts-expect-error A plain value is the key only of a limit from code.
  await new Client().check(customer.id);
  const limiter = new Limiter('shop');
  await limiter.client.wait(customer.id, { rules: [limiter.limit('5/minute')] });
  limits.end();
}

export function inExpress() {
  const limiter = new ExpressLimiter('shop', { key: async (req) => req.get('x-user') });
  const plain = rateLimit({ client: limiter.client, key: (req) => byAddress(req) });
  const app = express().use(limiter.middleware()).use('/api', plain);
  app.get('/:id', limiter.limit('5/minute', { key: (req) => req.ip }), plain, (req, res) => {
    // @ts-expect-error The route has no such parameter.
    res.send(req.params.other);
    res.send(req.params.id satisfies string);
  });
}

export function inFastify() {
  const limiter = new FastifyLimiter('shop', { onDenied: (_, reply) => reply.send('later') });
  const onRequest = limiter.limit({ concurrency: 2, key: (request) => request.ip });
  const app = Fastify().register(limiter.plugin);
  app.get<{ Params: Customer }>('/:id', { onRequest, preHandler: [onRequest] }, async (request) => {
    return [request.params.id satisfies string, request.gabion?.remaining];
  });
}

export function inHono() {
  const limiter = new FetchLimiter<Context>('shop', { key: (c) => c.req.header('x-user') });
  const { middleware } = limiter.limit('5/minute', { name: 'item', cost: (c) => c.req.url.length });
  const app = new Hono().use(limiter.middleware());
  app.get('/:id', middleware, (c) => c.text(c.req.param('id') satisfies string));
  return limiter.wrap(app.fetch)(new Request('http://shop.test/'));
}

export function inNext(request: Request, params: Promise<Customer>) {
  const limiter = new FetchLimiter('shop');
  // @ts-expect-error A limit needs a name here.
  limiter.limit('5/minute', {});
  const limit = limiter.limit('5/minute', { name: 'item', key: (given) => given.url });
  const handler = limit(async (_, context: { params: typeof params }) => {
    return new Response((await context.params).id);
  });
  return [handler(request, { params }), limit(() => new Response())(request)];
}

// The console in a real browser, against the demo's mixed cluster and against single members. Run
// by `tools/suite browser`, which names the programs in GABIOND, GABION_MODULE and ENVOY_BINARY.
// With SCREENSHOTS, it also saves pictures in that folder.

import assert from 'node:assert/strict';
import { execFileSync, spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdirSync, mkdtempSync, readFileSync } from 'node:fs';
import { renameSync, rmSync, writeFileSync } from 'node:fs';
import { createServer, request } from 'node:http';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { after, before, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { TOKEN, gossip, startEnvoy, startNginx, stateIn, udpPort } from './console-cluster.mjs';
import { launch } from './lib.mjs';

const AXE = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');
const MARKUP = '</code><script>document.title=1</script><img src=x onerror="alert(1)">&amp;';
const SCRAPER = '203.0.113.66';
const DEADLINE_MS = 120_000;
const RULES = `observe: {sample: 1}
flags: {trial: {default: on}}
limits:
- {name: user, domain: d, rate: 1r/d, burst: 10, descriptors: [{key: user}], if_flag: trial}
`;

const children = [];
const servers = [];
let browser;
let folder;
/** The addresses of the demo's consoles and of its nginx. */
let demo;

async function until(what, condition) {
  const end = Date.now() + DEADLINE_MS;
  while (!(await condition())) {
    assert.ok(Date.now() < end, `timed out waiting for ${what.call ? what() : what}`);
    await sleep(50);
  }
}

async function startDemo() {
  const { GABIOND, GABION_MODULE, NGINX_BINARY = 'nginx' } = process.env;
  const words = ['--keep', '--gabiond', GABIOND, '--nginx', NGINX_BINARY];
  const program = join(dirname(GABIOND), 'gabion-demo');
  const child = spawn(program, [...words, '--nginx-module', GABION_MODULE], {
    stdio: ['ignore', 'pipe', 'inherit'],
  });
  children.push(child);
  let said = '';
  child.stdout.on('data', (text) => (said += text));
  await until('the demo', () => {
    assert.equal(child.exitCode, null, said);
    return said.includes('Running until');
  });
  const nginx = `http://${said.match(/nginx +([\d.:]+) /)[1]}`;
  const envoy = `http://${said.match(/module +\S+ +admin (\S+)/)[1]}/ui/`;
  const [, gabiond, token] = said.match(/Console: (\S+)#token=(\S+)/);
  return { nginx, token, consoles: [gabiond, envoy, `${nginx}/admin/ui/`] };
}

/** Starts a gabiond by itself. `hit` charges a user, and returns the last status. */
async function startMember(config) {
  const own = mkdtempSync(join(folder, 'member-'));
  const [file, ports] = ['gabiond.yaml', 'ports.json'].map((name) => join(own, name));
  const binds = ['envoy', 'admin', 'json'].map((name) => `${name}_bind: 127.0.0.1:0\n`);
  writeFileSync(file, binds.join('') + config);
  const options = { cwd: own, stdio: 'ignore', env: stateIn(own) };
  const child = spawn(process.env.GABIOND, [file, '--ports-file', ports], options);
  children.push(child);
  await until('gabiond', () => existsSync(ports));
  const { admin, json } = JSON.parse(readFileSync(ports, 'utf8'));
  const hit = async (value, times = 1, key = 'user') => {
    const descriptors = [value].flat().map((value) => ({ entries: [{ key, value }] }));
    const call = { method: 'POST', body: JSON.stringify({ domain: 'd', descriptors }) };
    let status;
    for (let n = 0; n < times; n++) status = (await fetch(`http://${json}/json`, call)).status;
    return status;
  };
  return { child, env: options.env, admin, hit, address: `http://${admin}/ui/` };
}

async function serve(handler) {
  const server = createServer(handler).listen(0, '127.0.0.1');
  servers.push(server);
  await once(server, 'listening');
  return `http://127.0.0.1:${server.address().port}`;
}

/**
 * Opens a page by a link with the token, unless that is null. Errors, and requests to other
 * origins, are kept in `page.problems`.
 */
async function open(t, address, { token = TOKEN, ...options } = {}) {
  const page = await browser.newPage({ viewport: { width: 1440, height: 900 }, ...options });
  t.after(() => page.close());
  page.setDefaultTimeout(DEADLINE_MS);
  page.problems = [];
  page.on('console', (line) => page.problems.push(line.text()));
  page.on('pageerror', (error) => page.problems.push(String(error)));
  page.on('request', (sent) => {
    if (new URL(sent.url()).origin !== new URL(address).origin) page.problems.push(sent.url());
  });
  if (token !== null) await page.goto(`${address.split('#')[0]}#token=${token}`);
  if (token === null || address.includes('#')) await page.goto(address);
  return page;
}

function shown(page, selector, hasText) {
  return page.locator(selector, { hasText }).first().waitFor();
}

function buttonOf(page, list, name) {
  return page.locator(list).getByRole('button', { name });
}

/** Goes to a page as a click on a link would. */
function visit(page, path) {
  return page.evaluate((hash) => (location.hash = hash), `#/${path}`);
}

async function search(page, text) {
  await page.fill('#search-key', text);
  await page.press('#search-key', 'Enter');
}

/** Waits until the totals above the chart are these: all, allowed, delayed and denied. */
async function showsTotals(page, totals) {
  let last;
  await until(
    () => `the totals ${totals}, but they are ${last}`,
    async () => {
      last = await page.locator('#totals strong:visible').allInnerTexts();
      return String(last) === String(totals);
    },
  );
}

async function picture(page, name, options = { fullPage: true }) {
  const { SCREENSHOTS } = process.env;
  if (SCREENSHOTS) await page.screenshot({ path: join(SCREENSHOTS, `${name}.png`), ...options });
}

async function assertAccessible(page) {
  await page.evaluate(AXE);
  const { violations } = await page.evaluate(() => globalThis.axe.run({ preload: false }));
  assert.deepEqual(
    violations.map((one) => `${one.id}: ${one.nodes[0].html}`),
    [],
  );
  assert.ok(await page.$eval('html', (root) => root.scrollWidth <= root.clientWidth));
}

before(async () => {
  assert.ok(process.env.GABIOND && process.env.GABION_MODULE, 'run tools/suite browser');
  folder = mkdtempSync(join(tmpdir(), 'gabion-console-'));
  demo = await startDemo();
  browser = await launch();
});
after(async () => {
  await browser?.close();
  for (const server of servers) server.close();
  for (const child of children) {
    if (child.kill()) await once(child, 'exit');
  }
  if (folder) rmSync(folder, { recursive: true });
});

test('every kind of member lists a client that only nginx serves', async (t) => {
  for (const address of demo.consoles) {
    const page = await open(t, `${address}#/keys/busiest`, { token: demo.token });
    await shown(page, '#busy-keys tr', `client=${SCRAPER}`);
    await shown(page, '#subtitle', 'Across 4 members');
    await page.getByRole('link', { name: 'Banned and exempt' }).click();
    await shown(page, '#keys tr', /account=.*banned for/);
    await page.getByRole('link', { name: 'Overview' }).click();
    await shown(page, '#verdict', /^Yes: .* 4 members share their counts/);
    assert.deepEqual(page.problems, []);
    await page.close();
  }
});

test('the first screen says whether it works, how much is denied, and who is', async (t) => {
  const page = await open(t, demo.consoles[0], { token: demo.token });
  await shown(page, '#verdict', /^Yes: /);
  await shown(page, '#denied tr', 'account=');
  await page.locator('#chart .series.denied').first().waitFor();
  await page.locator('#chart .mark.ban').first().waitFor();
  for (const part of ['#health', '#totals', '#chart']) {
    const { y, height } = await page.locator(part).boundingBox();
    assert.ok(y + height <= 900, `${part} ends at ${y + height}`);
  }
  // The list grows to five rows.
  const row = await page.locator('#denied tbody tr').first().boundingBox();
  assert.ok(row.y + 5 * row.height <= 900, JSON.stringify(row));
  assert.ok((await page.locator('#chart').boundingBox()).width > 1_200);
  // The picture of the README, once the chart is full.
  if (process.env.SCREENSHOTS) await sleep(300_000);
  await picture(page, 'console', {});
});

for (const [colorScheme, width] of [
  ['light', 1440],
  ['dark', 360],
]) {
  test(`every page is accessible and fits, ${colorScheme} at ${width} px`, async (t) => {
    const viewport = { width, height: 900 };
    const page = await open(t, demo.consoles[2], { token: demo.token, colorScheme, viewport });
    for (const [path, selector, text] of [
      ['', '#top-rules tr', 'shop'],
      ['rules', '#flags tr', 'search_trial'],
      ['rule/edge/search', '#reach', "Today's limit of 30"],
      ['keys', '#keys tr', 'account='],
      ['keys/networks', '#keys-title', 'Busiest networks'],
      [`client/${SCRAPER}`, '#found li', /shop.* of 1,000 used/],
      ['key/0', '#search-result', 'No rule of this member has counted this key'],
      ['activity', '#history tr', 'account='],
      ['members', '#members tr', 'Envoy'],
      ['other', '#title', 'Not found'],
      ['keys/busiest', '#busy-keys tr', SCRAPER],
    ]) {
      await visit(page, path);
      await shown(page, selector, text);
      await assertAccessible(page);
      await picture(page, `${path.replaceAll('/', '-') || 'overview'}-${colorScheme}`);
    }
    assert.deepEqual(page.problems, []);
    await shown(page, '#busy-keys tr', 'search (dry run)');
    assert.equal(await page.getByRole('button', { name: /^Ban .* under search/ }).count(), 0);
    await page.goto(`${demo.consoles[2]}#token=wrong`);
    await buttonOf(page, '#busiest', 'Ban id=#').first().click();
    await page.click('#proceed');
    await shown(page, '#confirm-error', 'the token is missing or wrong');
    await assertAccessible(page);
    await picture(page, `dialog-${colorScheme}`, {});
  });
}

test('two clicks at gabiond ban that client, and nginx refuses it', async (t) => {
  const status = async () => {
    const response = await fetch(`${demo.nginx}/shop`, { headers: { 'x-client': SCRAPER } });
    return response.status;
  };
  const page = await open(t, demo.consoles[0], { token: demo.token });
  assert.equal(await status(), 200);
  await buttonOf(page, '#busiest', `Ban client=${SCRAPER}`).click();
  await page.click('#proceed');
  await shown(page, '#done', 'The key is banned for 1h');
  await shown(page, '#denied tr', /203\.0\.113\.66.*banned for/);
  assert.equal(await status(), 429);
  assert.deepEqual(page.problems, []);
});

test('the link of gabiond console shows names, and its token leaves the address', async (t) => {
  const member = await startMember(RULES);
  await member.hit('ann', 11);
  const words = ['console', '--member', member.admin];
  const link = execFileSync(process.env.GABIOND, words, { env: member.env }).toString().trim();
  const page = await open(t, member.address, { token: null });
  await shown(page, '#denied tr', /id= [0-9a-f]{8}/);
  await page.goto('about:blank');
  const urls = [];
  page.on('request', (sent) => urls.push(sent.url(), sent.headers().referer));
  await page.goto(link);
  assert.equal(page.url(), `${member.address}#/`);
  await shown(page, '#denied tr', 'user=ann');
  await visit(page, 'keys');
  await shown(page, '#keys tr', 'user=ann');
  await page.reload();
  await shown(page, '#keys tr', 'user=ann');
  await page.goBack();
  assert.equal(page.url(), `${member.address}#/`);
  assert.ok(!urls.join().includes(TOKEN), urls.join());
  assert.equal(await page.evaluate(() => localStorage.length + sessionStorage.length), 0);
  assert.deepEqual(page.problems, []);
});

test('a key stays text, and its commands work by keyboard', async (t) => {
  const member = await startMember(RULES);
  await member.hit(MARKUP, 11);
  const page = await open(t, member.address);
  await page.locator('#denied a', { hasText: MARKUP }).press('Enter');
  await shown(page, '#title', `user=${MARKUP}`);
  const start = async (verb) => {
    await buttonOf(page, '#found', `${verb} user=${MARKUP}`).focus();
    // Focus outlasts a refresh.
    await page.waitForResponse(/ui\/state/);
    await page.keyboard.press('Enter');
    await shown(page, '#confirm-subject', MARKUP);
  };
  await start('Exempt');
  await page.keyboard.press('Escape');
  await start('Exempt');
  await page.keyboard.press('Tab');
  await page.keyboard.type(MARKUP);
  await page.keyboard.press('Enter');
  await shown(page, '#found li', 'exempt for 60 min');
  await shown(page, '#found li', `reason: ${MARKUP}`);
  assert.equal(await member.hit(MARKUP), 200);
  for (const [verb, done, status] of [
    ['End exemption', 'exemption was lifted', 429],
    ['Reset', 'key was reset', 200],
  ]) {
    await start(verb);
    await page.press('#proceed', 'Enter');
    await shown(page, '#done', done);
    assert.equal(await member.hit(MARKUP), status);
  }
  await visit(page, 'activity');
  await shown(page, '#title', 'Activity');
  await shown(page, '#history tr', `reason: ${MARKUP}`);
  await search(page, MARKUP);
  await shown(page, '#found li', /1 of 10 used.*within its limit/);
  await shown(page, '#history tr', /user=<\/code>.*Denied \d times.*limit 10/);
  await shown(page, '#history-gaps li', 'because this member started then');
  await assertAccessible(page);
  assert.equal(await page.locator('body script, img').count(), 0);
  assert.equal(await page.title(), 'Key · Gabion');
  assert.deepEqual(page.problems, []);
});

test('the slider counts the keys that another limit would reach', async (t) => {
  const member = await startMember(RULES);
  const usage = [1, 1, 1, 2, 3, 3, 7, 9, 10];
  for (const [at, hits] of usage.entries()) await member.hit(`user ${at}`, hits);
  const page = await open(t, `${member.address}#/rule/d/user`);
  await shown(page, '#reach', "Today's limit of 10 reaches 1 of 9 keys");
  for (let limit = 9; limit > 0; limit--) {
    await page.press('#slider', 'ArrowLeft');
    const reached = usage.filter((hits) => hits >= limit).length;
    await shown(page, '#reach', `A limit of ${limit} would reach ${reached} of 9 keys`);
  }
  await page.press('#slider', 'End');
  await shown(page, '#reach', 'a limit of 20 would too is not known');
});

test('it works below the prefix of a proxy, and sets a flag', async (t) => {
  const member = await startMember(RULES);
  const proxy = await serve((from, to) => {
    const url = `http://${member.admin}${from.url.replace('/ops/limits', '')}`;
    const headers = { ...from.headers, host: member.admin };
    const relay = (answer) => answer.pipe(to.writeHead(answer.statusCode, answer.headers));
    from.pipe(request(url, { method: from.method, headers }, relay));
  });
  assert.equal(await member.hit('ann', 11), 429);
  const page = await open(t, `${proxy}/ops/limits/ui`);
  await page.locator('#tabs').getByRole('link', { name: 'Rules' }).click();
  await buttonOf(page, '#flags', 'Set trial').click();
  await page.click('#proceed');
  await shown(page, '#flags tr', /off.*Set manually/);
  assert.equal(await member.hit('ann'), 200);
  assert.deepEqual(page.problems, []);
});

test('behind a password, it bans a key by its id and shows it with the token', async (t) => {
  const secret = 'example_live_9f8e7d6c5b4a39281706';
  const member = await startMember(RULES);
  const proxy = await serve((from, to) => {
    if (from.headers.authorization !== `Basic ${btoa('oncall:password')}`) {
      to.writeHead(401, { 'www-authenticate': 'Basic realm="console"' }).end();
      return;
    }
    const options = { method: from.method, headers: from.headers };
    const relay = (answer) => answer.pipe(to.writeHead(answer.statusCode, answer.headers));
    from.pipe(request(`http://${member.admin}${from.url}`, options, relay));
  });
  assert.equal(await member.hit(secret), 200);
  const httpCredentials = { username: 'oncall', password: 'password' };
  const page = await open(t, `${proxy}/ui/`, { token: null, httpCredentials });
  await shown(page, '#busiest tr', /id= [0-9a-f]{8}/);
  await assertAccessible(page);
  await buttonOf(page, '#busiest', 'Ban').click();
  await page.fill('#token', TOKEN);
  await page.click('#proceed');
  await shown(page, '#busiest tr', secret);
  assert.equal(await member.hit(secret), 429);

  await page.goto('about:blank');
  await page.goto(`${proxy}/ui/`);
  await shown(page, '#denied tr', 'id=');
  await page.click('#unmask');
  await assertAccessible(page);
  await page.fill('#reveal-token', 'wrong');
  await buttonOf(page, '#reveal', 'Show keys').click();
  await shown(page, '#reveal-reason', 'That token is wrong');
  await page.fill('#reveal-token', TOKEN);
  await buttonOf(page, '#reveal', 'Show keys').click();
  await shown(page, '#denied tr', secret);
  assert.ok(await page.isHidden('#reveal'));
  assert.deepEqual(page.problems, []);
});

test('no URL has a credential, even if a proxy drops the header for keys', async (t) => {
  const secret = 'example_live_9f8e7d6c5b4a39281706';
  const quota = '- {name: quota, domain: d, rate: 9r/y, descriptors: [{key: org}]}\n';
  const member = await startMember(RULES + quota);
  const urls = [];
  let dropsHeader = false;
  const proxy = await serve((from, to) => {
    urls.push(from.url);
    if (dropsHeader) delete from.headers['gabion-query'];
    const options = { method: from.method, headers: from.headers };
    const relay = (answer) => answer.pipe(to.writeHead(answer.statusCode, answer.headers));
    from.pipe(request(`http://${member.admin}${from.url}`, options, relay));
  });
  await member.hit(secret, 3, 'org');
  const page = await open(t, `${proxy}/ui/`);
  page.on('framenavigated', (frame) => urls.push(frame.url()));
  await search(page, secret);
  await shown(page, '#found li', '3 of 9');
  await buttonOf(page, '#found', 'Exempt').click();
  await shown(page, '#confirm-effect', 'over its quota');
  await page.fill('#reason', `leaked ${secret}`);
  await page.click('#proceed');
  await shown(page, '#done', 'over its quota');

  dropsHeader = true;
  await search(page, 'ann');
  await shown(page, '#search-result', '`query` is not known');
  assert.ok(!urls.join().includes(secret), urls.join());
});

test('support grants calls and corrects usage, once for each id', async (t) => {
  const member = await startMember(`limits:
- {name: calls, domain: d, by: user, rate: 3r/y, window: {calendar: year, zone: Asia/Tokyo}}
`);
  assert.equal(await member.hit('ann', 4), 429);
  const page = await open(t, member.address);
  await search(page, 'ann');
  for (const [verb, hits, id, done, usage] of [
    ['Grant', '5', 'T-1', '5 higher', '3 of 8'],
    ['Grant', '5', 'T-1', 'nothing was changed', '3 of 8'],
    ['Correct', '-2', 'T-2', '2 lower', '1 of 8'],
  ]) {
    await buttonOf(page, '#found', verb).click();
    await page.fill('#hits', hits);
    await page.fill('#adjustment-id', id);
    await page.fill('#reason', MARKUP);
    await assertAccessible(page);
    await picture(page, verb);
    await page.click('#proceed');
    await shown(page, '#done', done);
    await shown(page, '#found li', usage);
  }
  await shown(page, 'main', 'id T-2');
  await picture(page, 'adjusted');
  assert.deepEqual(page.problems, []);
});

test('pages have addresses that survive a reload, and the back button works', async (t) => {
  const secret = 'example_live_9f8e7d6c5b4a39281706';
  const plans = join(folder, 'plans.csv');
  writeFileSync(plans, `${secret},pro\n`);
  const member = await startMember(`observe: {sample: 1}
attributes: {plan: {lookup: {from: api_key, file: ${plans}}}}
limits:
- {name: calls/v1, domain: d, match: request, rate: 2r/y, descriptors: [{key: api_key}],
   tiers: {by: plan, rates: {pro: 5r/y}}}
- {name: peaks, domain: d, match: request, rate: 1r/d, burst: 5, descriptors: [{key: api_key}]}
`);
  await member.hit(secret, 8, 'api_key');
  const page = await open(t, member.address);
  // Both rules have denied the key.
  await shown(page, '#denied tr', /^api_key=example_\w+pro(?=.*calls)(?=.*peaks)/);
  assert.equal(await page.locator('#denied tbody tr').count(), 1);
  assert.equal(await page.locator('#denied button:visible').count(), 1);
  assert.equal(await page.locator('#busiest tbody tr').count(), 0);
  await page.click('#denied a');
  await page.waitForURL(/#\/key\/[0-9a-f]{24}$/);
  await page.reload();
  for (const rule of ['calls/v1', 'peaks']) {
    await shown(page, '#found li', new RegExp(`${rule}.*5 of 5 used.*at its limit`));
    await shown(page, '#history tr', new RegExp(`${rule}.*Denied 3 times`));
  }
  assert.ok(!page.url().includes(secret));
  await page.locator('#found').getByRole('link', { name: 'calls/v1' }).click();
  await page.locator('#ranges').getByRole('link', { name: '1 hour' }).click();
  assert.equal(new URL(page.url()).hash, '#/rule/d/calls%2Fv1?range=1h');
  await page.reload();
  await shown(page, '#chart-unit', 'Requests per minute');
  await showsTotals(page, [8, 5, 0, 3]);
  await page.goBack();
  await shown(page, '#chart-unit', 'Requests per 5 seconds');
  await page.goBack();
  await shown(page, '#title', `api_key=${secret}`);
  await page.goBack();
  await shown(page, '#title', 'Overview');
  await visit(page, 'rule/d/calls%2Fv1');
  await buttonOf(page, '#reset-all', 'Reset all keys').click();
  await page.click('#proceed');
  await shown(page, '#done', 'reset');
  assert.deepEqual(page.problems, []);
  await visit(page, 'rule/d/removed');
  await shown(page, '#title', 'Not found');
});

test('another site can neither frame it nor write', async (t) => {
  const member = await startMember(RULES);
  const ban = `http://${member.admin}/ban?rule=user&entry=ann&for=1h`;
  const site = await serve((_, response) => {
    response.writeHead(200, { 'content-type': 'text/html' });
    response.end(`<iframe src="${member.address}"></iframe><form method="post" action="${ban}">`);
  });
  const page = await open(t, site, { token: null });
  await until('the refusal', () => page.problems.some((line) => line.includes('frame-ancestors')));
  await page.evaluate((url) => fetch(url, { method: 'POST', mode: 'no-cors' }).catch(String), ban);
  await page.$eval('form', (form) => form.submit());
  await shown(page, 'body', 'the token is missing or wrong');
  assert.equal(await member.hit('ann'), 200);
});

test('without rules, or without the member, it says so and shows no figures', async (t) => {
  const empty = await open(t, (await startMember('limits: []\n')).address);
  await shown(empty, '#verdict', 'No: there are no rules');
  const member = await startMember(RULES);
  const page = await open(t, member.address);
  await page.locator('#figures').waitFor();
  member.child.kill('SIGSTOP');
  await shown(page, '#verdict', 'this member has not answered since');
  assert.ok(await page.isHidden('#figures'));
  member.child.kill('SIGCONT');
  await page.locator('#figures').waitFor();
  // As after a rollback.
  const earlier = { status: 404, json: { error: 'no such page; GET / lists all' } };
  await page.route(/ui\/state/, (route) => route.fulfill(earlier));
  await shown(page, '#verdict', 'it may be of an earlier release');
  assert.ok(await page.isHidden('#figures'));
});

/** An nginx and two gabiond that share a limit for each address. */
async function startMixed(t) {
  const ports = [await udpPort(), await udpPort(), await udpPort()];
  const rules = `limits:
- {name: per_ip, domain: d, rate: 100r/h, descriptors: [{key: remote_address}]}\n`;
  const members = [];
  for (const own of ports.slice(1)) members.push(await startMember(gossip(own, ports) + rules));
  const nginx = await startNginx(
    t,
    `gabion_limit_zone zone=z:8m; gabion_gossip_cluster test;
    gabion_gossip_bind 127.0.0.1:${ports[0]};
    gabion_peers 127.0.0.1:${ports[1]} 127.0.0.1:${ports[2]};
    gabion_limit_rule per_ip remote_address:$binary_remote_addr rate=100r/h domain=d;`,
    'gabion_limit per_ip',
  );
  await until('nginx', nginx.isUp);
  const doors = [
    (client) => nginx.get({ 'x-real-ip': client }),
    ...members.map((member) => (client) => member.hit(client, 1, 'remote_address')),
  ];
  return { nginx, members, doors };
}

test('the chart has the known traffic of nginx, Envoy and gabiond', async (t) => {
  const ports = [await udpPort(), await udpPort(), await udpPort()];
  const rules = `limits:
- {name: user, domain: d, rate: 1r/d, burst: 10, descriptors: [{key: user}]}
- {name: other, domain: d, rate: 1r/d, burst: 10, descriptors: [{key: other}]}\n`;
  const gabiond = await startMember(gossip(ports[0], ports) + rules);
  const bind = 'bind: {user: {header: x-user}, other: off}\n';
  const envoy = await startEnvoy(t, gossip(ports[1], ports) + bind + rules);
  const nginx = await startNginx(
    t,
    `gabion_limit_zone zone=z:8m; gabion_gossip_cluster test;
    gabion_gossip_bind 127.0.0.1:${ports[2]};
    gabion_peers 127.0.0.1:${ports[0]} 127.0.0.1:${ports[1]};
    gabion_limit_rule user user:$http_x_user rate=1r/d burst=10 domain=d;`,
    'gabion_limit user',
  );
  await until('nginx', nginx.isUp);
  await until('Envoy', envoy.isUp);
  // Each member has a user of its own, so no verdict depends on gossip.
  for (let n = 0; n < 17; n++) await nginx.get({ 'x-user': 'ann' });
  nginx.reload();
  for (let n = 0; n < 40; n++) await envoy.get({ 'x-user': 'bob' });
  await gabiond.hit('cy', 110);
  await gabiond.hit('dee', 4, 'other');

  for (const { address } of [nginx, envoy, gabiond]) {
    const page = await open(t, `${address}#/?range=1d`);
    await showsTotals(page, [171, 34, 0, 137]);
    await shown(page, '#top-rules tr', /^user167137/);
    await visit(page, 'rule/d/user?range=1h');
    await showsTotals(page, [167, 30, 0, 137]);
    await visit(page, 'members?range=1h');
    for (const row of [/nginx.*177$/, /Envoy.*4030$/, /gabiond.*114100$/]) {
      await shown(page, '#members tr', row);
    }
    assert.deepEqual(page.problems, []);
    await page.close();
  }

  // The values of the bars add up too. The page is paused, so that they stay where they are.
  const page = await open(t, `${gabiond.address}#/?range=1h`);
  await page.locator('#chart .mark.reload').first().waitFor();
  await showsTotals(page, [171, 34, 0, 137]);
  await page.click('#pause');
  const sums = [0, 0, 0];
  await page.press('#chart', 'Home');
  for (let step = 0; step < 60; step++) {
    const values = await page.locator('#tooltip strong').allInnerTexts();
    for (const [series, value] of values.entries()) sums[series] += Number(value);
    await page.keyboard.press('ArrowRight');
  }
  assert.deepEqual(sums, [34, 0, 137]);
  await page.hover('#chart', { position: { x: 100, y: 100 } });
  await shown(page, '#tooltip', /^\d\d:\d\d to \d\d:\d\dAllowed 0Delayed 0Denied 0$/);

  const other = await open(t, `${nginx.address}#/?range=1h`);
  await showsTotals(other, [171, 34, 0, 137]);
  gabiond.child.kill('SIGSTOP');
  t.after(() => gabiond.child.kill('SIGCONT'));
  await shown(other, '#traffic-gaps li', new RegExp(`127.0.0.1:${ports[0]}.* missing`));
  await showsTotals(other, [57, 20, 0, 37]);
});

test('a member of an earlier release is shown as a missing part', async (t) => {
  const page = await open(t, (await startMember(RULES)).address);
  await shown(page, '#chart-empty', 'No requests in this period');
  await page.getByText('No key was denied in the last 10 minutes').waitFor();
  await page.route(/ui\/traffic/, async (route) => {
    const json = await (await route.fetch()).json();
    json.members.push({ address: '192.0.2.1:7946', missing: 'earlier_release' });
    await route.fulfill({ json });
  });
  await shown(page, '#traffic-gaps li', '192.0.2.1:7946 are missing (earlier release)');
  await visit(page, 'members');
  await shown(page, '#members tr', /192\.0\.2\.1:7946earlier release/);
});

for (const [network, clientOf, isAtNginx] of [
  ['203.0.113.0/24', (n) => `203.0.113.${1 + (n % 254)}`, false],
  ['2001:db8:7::/48', (n) => `2001:db8:7:${n.toString(16)}::1`, true],
]) {
  test(`a scraper spread over ${network} is found and stopped in two clicks`, async (t) => {
    const { nginx, members, doors } = await startMixed(t);
    const statuses = (client) => Promise.all(doors.map((door) => door(client)));
    for (let n = 0; n < 1_200; n++) {
      assert.equal(await doors[n % 3](clientOf(n)), 200);
      if (n % 2) assert.equal(await doors[n % 3](`10.0.${n % 50}.1`), 200);
    }
    const page = await open(t, isAtNginx ? nginx.address : members[0].address);
    await shown(page, '#verdict', /^Yes: .* 3 members share/);
    await shown(page, '#networks tbody tr:first-child', network);
    await assertAccessible(page);
    await picture(page, 'networks');
    await buttonOf(page, '#networks', `Ban ${network}`).click();
    await page.fill('#reason', MARKUP);
    await page.click('#proceed');
    await shown(page, '#networks tr', new RegExp(`${network}.*banned for.*since`));
    await visit(page, 'keys/banned');
    await shown(page, '#clients tr', `reason: ${MARKUP}`);
    await until('the ban', async () => !(await statuses(clientOf(5_000))).includes(200));
    assert.deepEqual(await statuses('10.0.1.1'), [200, 200, 200]);
    await search(page, clientOf(5_000));
    await shown(page, '#found li:first-child', new RegExp(`banned for.*as part of ${network}`));
    await shown(page, '#history tr', /Denied while banned.*reason: <\/code>/);
    await picture(page, 'history');
    await buttonOf(page, '#found', `Unban ${network}`).click();
    await page.click('#proceed');
    await until('the lift', async () => !(await statuses(clientOf(5_000))).includes(429));
    assert.equal(await page.locator('body script, img').count(), 0);
    assert.deepEqual(page.problems, []);
  });
}

test('a wide ban takes a third click, and a double click is not that', async (t) => {
  const { members } = await startMixed(t);
  const hit = () => members[0].hit('10.9.9.9', 1, 'remote_address');
  const page = await open(t, members[0].address);
  await search(page, '10.0.0.0/8');
  await buttonOf(page, '#found', 'Ban 10.0.0.0/8').click();
  await page.dblclick('#proceed', { delay: 100 });
  await shown(page, '#confirm-error', 'Nothing was changed yet');
  assert.equal(await hit(), 200);
  await buttonOf(page, '#confirm', 'Ban anyway').click();
  await shown(page, '#found li', 'banned for');
  assert.equal(await hit(), 429);
});

/** The console of a healthy member, whose peer has this configuration. */
async function openWithPeer(t, config) {
  const ports = [await udpPort(), await udpPort()];
  const peer = await startMember(gossip(ports[1], ports) + config);
  const own = await startMember(gossip(ports[0], ports) + RULES);
  return { peer, page: await open(t, own.address), at: `at 127.0.0.1:${ports[1]}, ` };
}

test('a peer without rules, with a full table or a failing state file is named', async (t) => {
  const empty = await openWithPeer(t, 'limits: []\n');
  await shown(empty.page, '#verdict', `Not fully: ${empty.at}there are no rules`);

  const full = await openWithPeer(t, `storage: {table_bytes: 64k}\n${RULES}`);
  await shown(full.page, '#verdict', /^Yes: /);
  let sent = 0;
  await until('the full table', async () => {
    await full.peer.hit(Array.from({ length: 50 }, () => `user ${sent++}`));
    return (await full.page.innerText('#health')).includes(full.at);
  });
  await shown(full.page, '#verdict', /^Not fully: /);

  const place = join(folder, 'state');
  mkdirSync(place);
  const storage = `storage: {state_file: ${place}/state, state_interval: 300ms}\n`;
  const failing = await openWithPeer(t, storage + RULES);
  await shown(failing.page, '#verdict', /^Yes: /);
  renameSync(place, `${place}.gone`);
  writeFileSync(place, '');
  await failing.peer.hit('ann');
  await shown(failing.page, '#verdict', `Yes, but ${failing.at}the state file`);
});

test('a header that stops arriving is missed, and delays are shown', async (t) => {
  const nginx = await startNginx(
    t,
    'gabion_limit_req_zone $http_x_user zone=per_user:4m rate=10r/s;',
    'gabion_limit_req zone=per_user burst=20',
  );
  await until('nginx', nginx.isUp);
  const page = await open(t, nginx.address);
  await until('the delays', async () => {
    await Promise.all(Array.from({ length: 10 }, () => nginx.get({ 'x-user': 'ann' })));
    return (await page.locator('#chart .series.delayed').count()) > 0;
  });
  await shown(page, '#verdict', /^Yes: /);
  await page.click('#top-rules a');
  await shown(page, '#extras li', /[1-9]\S* delayed, .* on average/);
  await nginx.get({ 'x-user': 'ann' });
  await search(page, 'ann');
  await shown(page, '#found li', /delayed \d+ times, .* on average/);
  await visit(page, '');
  for (let n = 0; n < 300; n++) await nginx.get({ 'x-user-id': 'ann' });
  await shown(page, '#verdict', 'Yes, but rule per_user has stopped limiting');
});

test('behind a balancer, each member is compared only with itself', async (t) => {
  const member = await startMember(RULES);
  const page = await open(t, member.address);
  // Two members answer in turn, and only one of them has had a fault, some time ago.
  let turn = 0;
  await page.route(/ui\/state/, async (route) => {
    const json = await (await route.fetch()).json();
    json[0].run = String(turn++ % 2);
    json[0].events = turn % 2 ? {} : { 'a request was not counted': 5 };
    await route.fulfill({ json });
  });
  await shown(page, '#notes', '5 times since the start, a request was not counted');
  // A refresh starts only when the one before it has been shown.
  for (const next of [4, 5]) {
    await until('a refresh', () => turn > next);
    assert.match(await page.innerText('#verdict'), /^Yes: /);
  }
  await page.unrouteAll({ behavior: 'wait' });
});

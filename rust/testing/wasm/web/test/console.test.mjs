// The console in a real browser, against the demo's mixed cluster and against single members. Run
// by `tools/suite browser`, which names the programs in GABIOND and GABION_MODULE. With
// SCREENSHOTS, it also saves pictures in that folder.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer, request } from 'node:http';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { after, before, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { launch } from './lib.mjs';

const AXE = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');
const MARKUP = '</code><script>document.title=1</script><img src=x onerror="alert(1)">&amp;';
const SCRAPER = '203.0.113.66';
const TOKEN = '0123456789abcdef';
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
    assert.ok(Date.now() < end, `timed out waiting for ${what}`);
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
  return { nginx, consoles: [said.match(/Console: (\S+)/)[1], envoy, `${nginx}/admin/ui/`] };
}

/** Starts a gabiond by itself. `hit` charges a user, and returns the last status. */
async function startMember(config) {
  const own = mkdtempSync(join(folder, 'member-'));
  const [file, ports] = ['gabiond.yaml', 'ports.json'].map((name) => join(own, name));
  const binds = ['envoy', 'admin', 'json'].map((name) => `${name}_bind: 127.0.0.1:0\n`);
  writeFileSync(join(own, 'token'), TOKEN, { mode: 0o600 });
  writeFileSync(file, binds.join('') + config);
  const options = { cwd: own, stdio: 'ignore' };
  const child = spawn(process.env.GABIOND, [file, '--ports-file', ports], options);
  children.push(child);
  await until('gabiond', () => existsSync(ports));
  const { admin, json } = JSON.parse(readFileSync(ports, 'utf8'));
  const hit = async (value, times = 1) => {
    const descriptors = [{ entries: [{ key: 'user', value }] }];
    const call = { method: 'POST', body: JSON.stringify({ domain: 'd', descriptors }) };
    let status;
    for (let n = 0; n < times; n++) status = (await fetch(`http://${json}/json`, call)).status;
    return status;
  };
  return { child, admin, hit, address: `http://${admin}/ui/` };
}

async function serve(handler) {
  const server = createServer(handler).listen(0, '127.0.0.1');
  servers.push(server);
  await once(server, 'listening');
  return `http://127.0.0.1:${server.address().port}`;
}

/** Errors, and requests to other origins, are kept in `page.problems`. */
async function open(t, address, options = {}) {
  const page = await browser.newPage({ viewport: { width: 1180, height: 900 }, ...options });
  t.after(() => page.close());
  page.setDefaultTimeout(DEADLINE_MS);
  page.problems = [];
  page.on('console', (line) => page.problems.push(line.text()));
  page.on('pageerror', (error) => page.problems.push(String(error)));
  page.on('request', (sent) => {
    if (new URL(sent.url()).origin !== new URL(address).origin) page.problems.push(sent.url());
  });
  await page.goto(address);
  return page;
}

function shown(page, selector, hasText) {
  return page.locator(selector, { hasText }).first().waitFor();
}

function buttonOf(page, list, name) {
  return page.locator(list).getByRole('button', { name });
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
    const page = await open(t, address);
    await shown(page, '#verdict', /^Yes: .* 4 members share their counts/);
    await shown(page, '#busiest li', `client=${SCRAPER}`);
    await shown(page, '#coverage', 'From all 4 members');
    await shown(page, '#banned li', /account=.*banned by its rule/);
    assert.deepEqual(page.problems, []);
    await page.close();
  }
});

for (const [colorScheme, width] of [
  ['light', 1180],
  ['dark', 360],
]) {
  test(`the page is accessible and fits, ${colorScheme} at ${width} px`, async (t) => {
    const page = await open(t, demo.consoles[2], { colorScheme, viewport: { width, height: 900 } });
    await page.selectOption('#whatif-rule', 'search');
    await shown(page, '#rules li', /search.*[1-9]\S* would be denied/);
    await shown(page, '#reach', "Today's limit of 30");
    assert.equal(await page.getByRole('button', { name: /^Ban .* under search/ }).count(), 0);
    await page.fill('#slider', '15');
    await assertAccessible(page);
    if (process.env.SCREENSHOTS) await sleep(30_000);
    await picture(page, colorScheme);
    await picture(page, `${colorScheme}-top`, {});
    await buttonOf(page, '#busiest', `Ban client=${SCRAPER}`).click();
    await page.click('#proceed');
    await shown(page, '#confirm-error', 'needs a token; set gabion_admin_token_file');
    await assertAccessible(page);
    await picture(page, `${colorScheme}-dialog`, {});
  });
}

test('two clicks at gabiond ban that client, and nginx refuses it', async (t) => {
  const status = async () => {
    const response = await fetch(`${demo.nginx}/shop`, { headers: { 'x-client': SCRAPER } });
    return response.status;
  };
  const page = await open(t, demo.consoles[0]);
  assert.equal(await status(), 200);
  await buttonOf(page, '#busiest', `Ban client=${SCRAPER}`).click();
  await page.click('#proceed');
  await shown(page, '#done', 'The key is banned for 1h');
  await shown(page, '#busiest li', /203\.0\.113\.66.*banned by hand.*denied \d+ time/);
  assert.equal(await status(), 429);
  assert.deepEqual(page.problems, []);
});

test('a key stays text, and its commands work by keyboard, with the right token', async (t) => {
  const member = await startMember(`admin_token_file: token\n${RULES}`);
  await member.hit(MARKUP, 11);
  const page = await open(t, member.address);
  const start = async (verb) => {
    await buttonOf(page, '#busiest', `${verb} user=${MARKUP}`).focus();
    // Focus outlasts a refresh.
    await page.waitForResponse(/ui\/state/);
    await page.keyboard.press('Enter');
    await shown(page, '#confirm-subject', MARKUP);
  };
  await start('Exempt');
  await page.keyboard.press('Escape');
  await start('Exempt');
  await page.keyboard.press('Tab');
  await page.keyboard.type('wrong\n');
  await shown(page, '#confirm-error', 'Nothing was changed: the token is missing or wrong');
  assert.equal(await member.hit(MARKUP), 429);
  await page.keyboard.type(`${TOKEN}\n`);
  await shown(page, '#banned li', 'exempt for 60 min');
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
  await page.fill('#search-key', MARKUP);
  await page.keyboard.press('Enter');
  await shown(page, '#found li', /1 of 10 used.*within its limit/);
  assert.equal(await page.locator('body script, img').count(), 0);
  assert.equal(await page.title(), 'Gabion');
  assert.deepEqual(
    page.problems.filter((line) => !line.includes('403')),
    [],
  );
});

test('the slider counts the keys that another limit would reach', async (t) => {
  const member = await startMember(RULES);
  const usage = [1, 1, 1, 2, 3, 3, 7, 9, 10];
  for (const [at, hits] of usage.entries()) await member.hit(`user ${at}`, hits);
  const page = await open(t, member.address);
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
  const member = await startMember(`admin_token_file: token\n${RULES}`);
  const proxy = await serve((from, to) => {
    const url = `http://${member.admin}${from.url.replace('/ops/limits', '')}`;
    const headers = { ...from.headers, host: member.admin };
    const relay = (answer) => answer.pipe(to.writeHead(answer.statusCode, answer.headers));
    from.pipe(request(url, { method: from.method, headers }, relay));
  });
  assert.equal(await member.hit('ann', 11), 429);
  const page = await open(t, `${proxy}/ops/limits/ui`);
  await buttonOf(page, '#flags', 'Set trial').click();
  await page.fill('#token', TOKEN);
  await page.click('#proceed');
  await shown(page, '#flags li', /off.*set by hand/);
  assert.equal(await member.hit('ann'), 200);
  assert.deepEqual(page.problems, []);
});

test('behind a password, it bans a masked key and shows it with the token', async (t) => {
  const secret = 'example_live_9f8e7d6c5b4a39281706';
  const member = await startMember(`admin_token_file: token\n${RULES}`);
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
  const page = await open(t, `${proxy}/ui/`, { httpCredentials });
  await shown(page, '#busiest li', 'user=***#');
  await assertAccessible(page);
  await buttonOf(page, '#busiest', 'Ban').click();
  await page.fill('#token', TOKEN);
  await page.click('#proceed');
  await shown(page, '#banned li', secret);
  assert.equal(await member.hit(secret), 429);

  await page.reload();
  await shown(page, '#banned li', 'user=***#');
  await page.fill('#reveal-token', 'wrong');
  await buttonOf(page, '#reveal', 'Show keys').click();
  await shown(page, '#reveal-reason', 'That token is wrong');
  await page.fill('#reveal-token', TOKEN);
  await buttonOf(page, '#reveal', 'Show keys').click();
  await shown(page, '#banned li', secret);
  assert.deepEqual(page.problems, []);
});

test('another site can neither frame it nor write', async (t) => {
  const member = await startMember(RULES);
  const ban = `http://${member.admin}/ban?rule=user&entry=ann&for=1h`;
  const site = await serve((_, response) => {
    response.writeHead(200, { 'content-type': 'text/html' });
    response.end(`<iframe src="${member.address}"></iframe><form method="post" action="${ban}">`);
  });
  const page = await open(t, site);
  await until('the refusal', () => page.problems.some((line) => line.includes('frame-ancestors')));
  await page.evaluate((url) => fetch(url, { method: 'POST', mode: 'no-cors' }).catch(String), ban);
  await page.$eval('form', (form) => form.submit());
  await shown(page, 'body', 'a web page of another origin may not change anything');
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

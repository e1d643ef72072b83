// The page that `gabiond replay --html` writes, in a real browser. Run by `tools/simulator --test`,
// which names the program in GABIOND.

import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { mkdtempSync, readFileSync, rmSync } from 'node:fs';
import { createRequire } from 'node:module';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after, before, test } from 'node:test';
import { pathToFileURL } from 'node:url';
import { launch } from './lib.mjs';

const AXE = readFileSync(createRequire(import.meta.url).resolve('axe-core/axe.min.js'), 'utf8');
const MARKUP = '</td><script>document.title=1</script><img src=x onerror="alert(1)">&amp;';
const START_S = 1_772_323_200;
const RULE = ['--key', 'user', '--rate', '10r/s'];

let browser;
let folder;

before(async () => {
  assert.ok(process.env.GABIOND, 'GABIOND is not set: run tools/simulator --test');
  folder = mkdtempSync(join(tmpdir(), 'gabion-replay-'));
  browser = await launch();
});
after(async () => {
  await browser?.close();
  if (folder) rmSync(folder, { recursive: true });
});

/** A hundred clients with a request each, one with 50 at second 20 and one with 30 at second 80. */
function log() {
  const line = (second, user) => JSON.stringify({ time: START_S + second, user });
  const quiet = Array.from({ length: 100 }, (_, second) => line(second, `quiet ${second}`));
  const loud = [...Array(50).fill(line(20, MARKUP)), ...Array(30).fill(line(80, 'second'))];
  return [...quiet, ...loud, `unreadable ${MARKUP}`].join('\n');
}

/** Opens the report from a file. Errors and requests for anything else are kept in `problems`. */
async function open(options, browserOptions = {}) {
  const file = join(folder, 'report.html');
  execFileSync(process.env.GABIOND, ['replay', '--html', file, ...options], { input: log() });
  const address = pathToFileURL(file).href;
  const page = await browser.newPage(browserOptions);
  const problems = [];
  page.on('console', (line) => problems.push(line.text()));
  page.on('pageerror', (error) => problems.push(String(error)));
  page.on('request', (request) => request.url() === address || problems.push(request.url()));
  await page.goto(address);
  return { page, problems };
}

/** The title and the drawn box of each match. */
function boxes(page, selector) {
  return page.$$eval(selector, (all) =>
    all.map((one) => {
      const title = one.querySelector('title')?.textContent;
      return { title, ...one.getBoundingClientRect().toJSON() };
    }),
  );
}

function assertNear(value, expected) {
  assert.ok(Math.abs(value - expected) < 0.01, `${value} is not ${expected}`);
}

test('denials are drawn when they happened, in proportion', async () => {
  const { page } = await open(RULE);
  const [axis] = await boxes(page, '.denials line');
  const bars = await boxes(page, '.denials rect');
  assert.deepEqual(
    bars.map((bar) => bar.title),
    [
      '2026-03-01T00:00:20Z: 40 of 51 requests (78.43%)',
      '2026-03-01T00:01:20Z: 20 of 31 requests (64.52%)',
    ],
  );
  assertNear((bars[0].left - axis.left) / axis.width, 0.2);
  assertNear((bars[1].left - axis.left) / axis.width, 0.8);
  assertNear(bars[1].height / bars[0].height, 0.5);
});

test('only the peaks of denied clients rise above the limit', async () => {
  const { page } = await open(RULE);
  const [limit] = await boxes(page, '.peaks .limit');
  const bars = await boxes(page, '.peaks rect');
  assert.deepEqual(
    bars.map((bar) => [bar.title, bar.top < limit.top]),
    [
      ['1 client: 500% of the limit', true],
      ['1 client: 300% of the limit', true],
      ['100 clients: 10% of the limit', false],
    ],
  );
});

test('log text stays text, and the page loads nothing', async () => {
  const { page, problems } = await open(RULE);
  assert.deepEqual(await page.locator('td:last-child').allTextContents(), [MARKUP, 'second']);
  assert.equal(await page.getByText(`unreadable ${MARKUP}`).count(), 1);
  assert.equal(await page.locator('script, img, link').count(), 0);
  assert.equal(await page.title(), 'Gabion replay');
  assert.deepEqual(problems, []);
});

test('a suggestion is shown for nginx and as YAML', async () => {
  const { page } = await open([...RULE, '--suggest', '--spare', '99%']);
  const [nginx, yaml] = await page.locator('pre').allInnerTexts();
  const rule = 'gabion_limit_rule per_client user:$remote_user rate=10r/s burst=30';
  assert.ok(nginx.includes(`\n${rule} domain=edge mode=dry_run;\n`), nginx);
  assert.match(yaml, /^ {2}burst: 30$/m);
});

for (const [colorScheme, width] of [
  ['light', 1280],
  ['dark', 360],
]) {
  test(`the page is accessible and fits, ${colorScheme} at ${width} px`, async () => {
    const screen = { colorScheme, viewport: { width, height: 900 } };
    const { page } = await open([...RULE, '--suggest', '--spare', '99%'], screen);
    await page.evaluate(AXE);
    const found = await page.evaluate(() => globalThis.axe.run());
    assert.deepEqual(
      found.violations.map((one) => `${one.id}: ${one.nodes[0].html}`),
      [],
    );
    assert.ok(await page.$eval('html', (root) => root.scrollWidth <= root.clientWidth));
  });
}

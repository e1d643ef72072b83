// Refreshes the page while it is visible, and hides the figures whenever they are not current.

import { changes } from './actions.js';
import { adoptToken, asFailure, readState, ruleId } from './api.js';
import { byId, setText, timeOfDay } from './dom.js';
import { showHealth, showVerdict } from './health.js';
import { readDetails, selectionOf, showPage } from './pages.js';
import { currentRoute, showRoute } from './route.js';

const REFRESH_MS = 2_000;
/** The details cost the peers another survey, so every other refresh keeps them. */
const DETAILS_MS = 3_500;

/** @type {{details: import('./pages.js').Details, until: number} | undefined} */
let kept;
/** The page that is shown, without its time range. */
let shownPath = '';
let timer = 0;
/** Only the latest refresh may show its answer. */
let latestRefresh = 0;
let isPaused = false;
let answeredAt = '';

/** @param {import('./api.js').Failure} failure */
function showOutage({ status, message }) {
  const since = answeredAt ? ` since ${answeredAt}` : '';
  let text = `Unknown: there are no figures${since}, because ${message}.`;
  if (status === 0) {
    text =
      `Unknown: this member has not answered${since}; check that it runs, or open the console ` +
      'of another.';
  } else if (status === 404) {
    text = 'Unknown: the member at this address has no console; it may be of an earlier release.';
  }
  showVerdict('error', text);
  byId('figures').hidden = true;
}

/** Reads all that the page at this address shows. */
async function readPage() {
  const route = currentRoute();
  let answer = await readState(selectionOf(route)).catch(asFailure);
  // A reload can remove the rule of a page.
  if (answer instanceof Error && answer.code === 'unknown_rule') answer = await readState({});
  if (answer instanceof Error) throw answer;
  const { state, rules } = answer;
  const [domain = '', name = ''] = route.parts;
  if (route.page === 'rule' && !rules.some(({ id }) => id === ruleId(domain, name))) {
    route.page = 'missing';
  }
  if (kept && Date.now() < kept.until) return { route, state, rules, ...kept };
  const details = await readDetails(route, state);
  return { route, state, rules, details, until: Date.now() + DETAILS_MS };
}

/** @param {Awaited<ReturnType<typeof readPage>>} answer */
function showAnswer({ route, state, rules, details, until }) {
  kept = { details, until };
  answeredAt = timeOfDay();
  const gossip = state.address ? ` · gossip ${state.address}` : '';
  const member = `Gabion ${state.version} at ${location.host}${gossip}`;
  setText(byId('member'), `${member} · updated ${answeredAt}`);
  byId('figures').hidden = rules.length === 0;
  showRoute(route);
  showHealth(state, rules.length);
  showPage(route, state, rules, details);
  const path = JSON.stringify([route.page, route.page === 'keys' ? [] : route.parts]);
  if (shownPath && path !== shownPath) {
    // As after loading a document, the keyboard and a screen reader start at the top.
    byId('title').focus();
    scrollTo(0, 0);
  }
  shownPath = path;
}

async function refresh() {
  const own = ++latestRefresh;
  clearTimeout(timer);
  const answer = await readPage().catch(asFailure);
  if (own !== latestRefresh) return;
  document.body.classList.remove('loading');
  if (answer instanceof Error) showOutage(answer);
  else showAnswer(answer);
  if (isPaused) showPause();
  else timer = setTimeout(refresh, REFRESH_MS);
}

function refreshAll() {
  kept = undefined;
  void refresh();
}

function stopRefreshing() {
  document.body.classList.remove('loading');
  latestRefresh += 1;
  clearTimeout(timer);
}

function showPause() {
  showVerdict('', `Paused: the figures below are from ${answeredAt}.`);
}

byId('pause').addEventListener('click', () => {
  isPaused = !isPaused;
  document.body.classList.toggle('paused', isPaused);
  setText(byId('pause'), isPaused ? 'Resume' : 'Pause');
  if (!isPaused) return void refresh();
  stopRefreshing();
  showPause();
});
document.addEventListener('visibilitychange', () => {
  if (isPaused) return;
  if (!document.hidden) return void refresh();
  stopRefreshing();
  showVerdict('', `Loading… The figures below are from ${answeredAt}.`);
});
addEventListener('hashchange', () => {
  adoptToken();
  document.body.classList.add('loading');
  refreshAll();
});
changes.addEventListener('change', refreshAll);
adoptToken();
showRoute(currentRoute());
void refresh();

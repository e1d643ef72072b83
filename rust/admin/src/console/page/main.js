// Refreshes the page while it is visible, and hides the figures whenever they are not current.

import { changes } from './actions.js';
import { asFailure, readState } from './api.js';
import { byId, setText, timeOfDay, typed } from './dom.js';
import { showFlags } from './flags.js';
import { showHealth, showVerdict } from './health.js';
import { showKeys } from './keys.js';
import { describeAnswerer, noteAnswer } from './members.js';
import { ruleMenu, showRules } from './rules.js';
import './search.js';
import { refreshWhatIf, suggestRule } from './whatif.js';

const REFRESH_MS = 2_000;

const whoMenu = typed('who-rule', HTMLSelectElement);
const whoRule = ruleMenu(whoMenu, 'All rules');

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

/** @param {Awaited<ReturnType<typeof readState>>} answer */
function showState({ state, rules }) {
  answeredAt = timeOfDay();
  const member = noteAnswer(state);
  const gossip = state.address ? ` · gossip ${state.address}` : '';
  setText(byId('member'), `${state.version} at ${location.host}${gossip} · updated ${answeredAt}`);
  setText(byId('rules-whose'), describeAnswerer(member));
  showHealth(state, member, rules.length);
  showRules(rules, member, state.uptime_ms);
  whoRule();
  showKeys(state);
  showFlags(state.flags);
  byId('figures').hidden = rules.length === 0;
  suggestRule(state.keys.busiest);
  void refreshWhatIf();
}

async function refresh() {
  const own = ++latestRefresh;
  clearTimeout(timer);
  const rule = whoRule();
  const answer = await readState(rule).catch(asFailure);
  if (own !== latestRefresh) return;
  if (!(answer instanceof Error)) {
    showState(answer);
  } else if (answer.code === 'unknown_rule' && rule) {
    // A reload has removed the rule.
    whoMenu.value = '';
    return refresh();
  } else {
    showOutage(answer);
  }
  if (isPaused) showPause();
  else timer = setTimeout(refresh, REFRESH_MS);
}

function stopRefreshing() {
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
whoMenu.addEventListener('change', () => void refresh());
changes.addEventListener('change', () => void refresh());
void refresh();

// Fills the page that the address names, from the member's state and from what else it needs.

import { offerReveal } from './actions.js';
import { asFailure, read, ruleId } from './api.js';
import { counted, sentence } from './dom.js';
import { showFlags } from './flags.js';
import { showPast } from './history.js';
import { readKey, showKey } from './key.js';
import { showKeysOfRule, showKeysPage, showTopKeys } from './keys.js';
import { showMembers } from './members.js';
import { showTitle } from './route.js';
import { showRule, showRules } from './rules.js';
import { noteListed, textOfId } from './search.js';
import { showTraffic } from './traffic.js';
import { refreshWhatIf } from './whatif.js';

/**
 * @typedef {import('./route.js').Route} Route
 * @typedef {import('./api.js').State} State
 * @typedef {{traffic?: import('./api.js').Traffic, report?: import('./key.js').KeyReport,
 *   past?: import('./history.js').Past, problem?: string}} Details
 */

/**
 * The rule of a rule's page, as parameters.
 * @param {Route} route
 * @returns {import('./api.js').Parameters}
 */
export function selectionOf({ page, parts: [domain = '', rule = ''] }) {
  return page === 'rule' ? { rule, domain } : {};
}

/** @param {State} state */
function rowsOf({ keys }) {
  return [...keys.denied, ...keys.busiest, ...keys.banned];
}

/**
 * What a page needs besides the state.
 * @param {Route} route
 * @param {State} state
 * @returns {Promise<Details>}
 */
export async function readDetails(route, state) {
  const [name = ''] = route.parts;
  noteListed(rowsOf(state));
  try {
    switch (route.page) {
      case 'keys':
      case 'missing':
        return {};
      case 'key':
        return { report: await readKey(textOfId(name, state.has_token)) };
      case 'client':
        return { report: await readKey(name) };
      case 'activity':
        return { past: /** @type {Details['past']} */ (await read('history', {})) };
      default: {
        const traffic = await read('ui/traffic', { ...selectionOf(route), range: route.range });
        return { traffic: /** @type {Details['traffic']} */ (traffic) };
      }
    }
  } catch (error) {
    return { problem: asFailure(error).message };
  }
}

/**
 * @param {Route} route
 * @param {State} state
 * @param {import('./api.js').Rule[]} rules
 * @param {Details} details
 */
export function showPage(route, state, rules, details) {
  const { traffic, report, past, problem } = details;
  const [first = '', second = ''] = route.parts;
  const members = counted(state.members.count, 'member');
  const whose = state.members.count > 1 ? `Across ${members}` : 'This member has no peers';
  const rule = rules.find(({ id }) => id === ruleId(first, second));
  offerReveal(state.has_token);
  showTraffic(traffic, problem && sentence(`the totals could not be read: ${problem}`));
  if (route.page === 'overview') {
    showTitle('Overview', whose);
    showRules(rules, traffic);
    showTopKeys(state);
  } else if (route.page === 'rules') {
    showTitle('Rules', `${counted(rules.length, 'rule')} at this member`);
    showRules(rules, traffic);
    showFlags(state.flags);
  } else if (route.page === 'rule' && rule) {
    showRule(rule);
    showKeysOfRule(state);
    void refreshWhatIf(rule);
  } else if (route.page === 'keys') {
    showTitle('Keys', whose);
    showKeysPage(state, first);
  } else if (route.page === 'key' || route.page === 'client') {
    showKey(route, report, problem);
  } else if (route.page === 'activity') {
    const failure = problem && sentence(`the activity could not be read: ${problem}`);
    showTitle('Activity', whose);
    showPast(past ? [past] : [], failure ?? 'Nothing was denied or delayed in the last 24 hours.');
  } else if (route.page === 'members') {
    showTitle('Members', `${members} in the cluster`);
    showMembers(state, traffic);
  } else {
    showTitle('Not found', '');
  }
}

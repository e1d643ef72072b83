// The page of the members: what each one is, and its part of the requests.

import { requestsOf } from './chart.js';
import { duration, figure, make, percent, setText } from './dom.js';
import { liveTable, meter, setBadge } from './table.js';
import { MISSING_REASONS, sumOfSteps } from './traffic.js';

/**
 * @typedef {import('./api.js').MemberPart & {name: string, share: number, uptimeS: number,
 *   roundTripNs: number, hasProblem: boolean}} MemberRow
 */

/** @returns {import('./table.js').Cells<MemberRow>} */
function memberCells() {
  const name = make('span', 'name');
  const own = make('span', '');
  const program = make('div', 'quiet');
  const status = make('span', '');
  const share = meter();
  const [uptime, roundTrip, requests, denied] = Array.from({ length: 4 }, () => make('span', ''));
  /** @param {MemberRow} row */
  const update = (row) => {
    const { missing, totals } = row;
    setText(name, row.name);
    setBadge(own, row.address === null && row.name !== 'This member' ? 'this member' : '');
    setText(program, missing ? '' : `${row.program} · Gabion ${row.version}`);
    const level = missing === 'earlier_release' ? 'warning' : 'error';
    if (missing) setBadge(status, MISSING_REASONS[missing], level);
    else if (row.hasProblem) setBadge(status, 'reports a problem', 'warning');
    else setBadge(status, 'up', 'good');
    setText(uptime, missing ? '–' : duration(row.uptimeS));
    setText(roundTrip, row.roundTripNs > 0 ? `${(row.roundTripNs / 1e6).toFixed(1)} ms` : '–');
    setText(requests, totals ? figure(requestsOf(totals)) : '–');
    setText(denied, totals ? figure(totals[2]) : '–');
    share.set(totals ? percent(row.share) : '–', row.share, 'allowed');
  };
  const who = make('div', '', make('div', 'line', name, own, status), program);
  return { cells: [who, uptime, roundTrip, share.element, requests, denied], update };
}

const showMemberTable = liveTable(
  'members',
  [
    ['Member', ''],
    ['Running for', 'number wide'],
    ['Round trip', 'number wide'],
    ['Share of requests', 'meter wide'],
    ['Requests', 'number'],
    ['Denied', 'number'],
  ],
  (/** @type {MemberRow} */ row) => row.name,
  memberCells,
);

/**
 * @param {import('./api.js').State} state
 * @param {import('./api.js').Traffic | undefined} traffic
 */
export function showMembers({ address, findings }, traffic) {
  if (!traffic) return showMemberTable([], '');
  const all = requestsOf(sumOfSteps(traffic.steps));
  const problems = [...findings.errors, ...findings.warnings];
  // A peer's finding starts with its address.
  const reporters = problems.map((text) => /^at (\S+:\d+), /.exec(text)?.[1] ?? null);
  const rows = traffic.members.map((member) => ({
    ...member,
    name: member.address ?? address ?? 'This member',
    share: member.totals ? requestsOf(member.totals) / (all || 1) : 0,
    uptimeS: Math.max(0, traffic.now_unix_s - (member.started_unix_s ?? 0)),
    roundTripNs: traffic.round_trips_ns[member.address ?? ''] ?? 0,
    hasProblem: reporters.includes(member.address),
  }));
  rows.sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  showMemberTable(rows, '');
}

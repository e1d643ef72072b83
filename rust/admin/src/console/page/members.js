// Keeps apart the members that answer at the page's address, as they do behind a balancer.

/**
 * One run of a member, with its totals at its last answer.
 * @typedef {{name: string, answeredAt: number, uptimeMs: number,
 *   histories: Map<string, import('./rules.js').RuleHistory>,
 *   events?: import('./health.js').SeenEvents}} Answerer
 */

/** A member that has not answered for this long, while others have, is forgotten. */
const FORGET_MS = 120_000;

/** @type {Map<string, Answerer>} */
const answerers = new Map();

/** @param {import('./api.js').State} state */
export function noteAnswer({ run, address, node, uptime_ms }) {
  const started = new Date(Date.now() - uptime_ms).toLocaleTimeString();
  const name = address ? `${address} (node ${node?.slice(0, 8)})` : `the one started at ${started}`;
  const member = answerers.get(run) ?? { name, answeredAt: 0, uptimeMs: 0, histories: new Map() };
  member.answeredAt = Date.now();
  answerers.set(run, member);
  for (const [own, { answeredAt }] of answerers) {
    if (answeredAt + FORGET_MS < Date.now()) answerers.delete(own);
  }
  return member;
}

/**
 * Says whose rates are shown.
 * @param {Answerer} member
 */
export function describeAnswerer(member) {
  if (answerers.size === 1) return 'at this member only';
  return `at one of ${answerers.size} members or runs that have answered here, now ${member.name}`;
}

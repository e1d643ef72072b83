// Calls the admin API that served the page, below whatever prefix it has.

/**
 * A key under one rule. `entry` names it in a command, and is null if the rule has no key. `tag`
 * is the same under every rule.
 * @typedef {{key: string, entry: string | null, rule: string, domain: string | null,
 *   limiter: string, hits: number, hits_error: number, used: number | null, limit: number | null,
 *   over_limit: number, last_denied_s: number | null, banned_s: number | null,
 *   exempt_s: number | null, by_hand: boolean, dry_run: boolean, reset_s?: number | null,
 *   has_few_samples: boolean, is_masked: boolean, is_known?: boolean, slowed?: string,
 *   reason?: string | null, since_unix_s?: number, why_no_ban: string | null,
 *   is_charged_late: boolean, counts_while_exempt?: boolean, id: string, tag: string,
 *   plan: string | null, has_periods: boolean}} KeyRow
 * @typedef {{network: string, state: string, left_s: number, reason: string | null,
 *   since_unix_s?: number}} Held
 * @typedef {{client: string, held?: Held | null, share?: number,
 *   is_rough?: boolean}} ClientRow
 * @typedef {{count: number, no_answer: string[], earlier_release: string[], no_samples: string[],
 *   other_secret: string[]}} Coverage
 * @typedef {Coverage & {samples_here: boolean, other_rules: string[]}} Members
 * @typedef {{requests: number, members: Coverage, samples_here: boolean, is_hidden: boolean,
 *   busiest: {network: string, requests: number, requests_error: number}[]}} Networks
 * @typedef {{name: string, value: string, default: string, set: string | null}} Flag
 * @typedef {{version: string, uptime_ms: number, has_token: boolean,
 *   run: string, address: string | null, node: string | null, events: Record<string, number>,
 *   networks: Networks, held_networks: Record<string, Held>, clients: ClientRow[],
 *   clients_total: number,
 *   findings: {errors: string[], warnings: string[], notes: string[]}, flags: Flag[], members: Members,
 *   keys: {busiest: KeyRow[], denied: KeyRow[], banned: KeyRow[], denied_total: number,
 *   banned_total: number}}} State
 * @typedef {{delayed?: number[], waited?: number[], charged?: number[], settled?: number[],
 *   estimated?: number[], waiting?: number}} Extras
 *   Each array has a count and its sum of milliseconds.
 * @typedef {{id: string, domain: string, name: string, label: string, limiter: string,
 *   rate: string, mode: string, extras: Extras}} Rule
 * @typedef {{address: string | null, missing?: string, program?: string, version?: string,
 *   started_unix_s?: number, totals?: number[], estimated_until_unix_s?: number | null,
 *   is_cut?: boolean, lacks_room?: boolean}} MemberPart
 *   The address of the member that answers is null.
 * @typedef {{start_unix_s: number, now_unix_s: number, step_s: number, steps: number[][],
 *   marks: Record<number, number[]>, rules: [string, string, number[]][], members: MemberPart[],
 *   round_trips_ns: Record<string, number>,
 *   departed: {address: string, unix_s: number} | null}} Traffic
 *   Totals are the allowed, delayed, denied and would-be denied. A mark has bans and reloads.
 * @typedef {Record<string, string | null | undefined>} Parameters
 */

const BASE = location.origin + location.pathname.replace(/ui\/*$/, '');
const READ_TIMEOUT_MS = 5_000;
/** A reset can wait for a member that is catching up. */
const WRITE_TIMEOUT_MS = 35_000;

/** The admin token, from the page's link or as it was entered. */
let adminToken = '';

/**
 * The token is kept in the tab's history entry, so that it outlasts a reload. Other pages of the
 * same origin cannot read it there, as they could in `sessionStorage`.
 * @param {string} token
 */
export function setToken(token) {
  adminToken = token;
  history.replaceState({ token }, '');
}

/** Whether a token has been given. */
export function hasToken() {
  return adminToken !== '';
}

/** Takes the token from a link such as `ui/#token=...`, and removes it from the address. */
export function adoptToken() {
  const linked = new URLSearchParams(location.hash.slice(1)).get('token');
  if (linked !== null) history.replaceState(null, '', location.href.split('#')[0] + '#/');
  const kept = /** @type {{token?: string} | null} */ (history.state)?.token;
  setToken(linked ?? (adminToken || kept) ?? '');
}

/** Whether a header can carry the token. */
function isTokenSendable() {
  return !/[^ -~]/.test(adminToken);
}

/** A call that failed. Its status is 0 if there was no response, and its code is the API's. */
export class Failure extends Error {
  /**
   * @param {number} status
   * @param {string} message
   * @param {string} [code]
   */
  constructor(status, message, code) {
    super(message);
    this.status = status;
    this.code = code;
  }
}

/** @param {unknown} error */
export function asFailure(error) {
  if (error instanceof Failure) return error;
  throw error;
}

/**
 * Sends what an operator has typed or chosen in a header, because proxies log URLs.
 * @param {string} route
 * @param {Parameters} parameters
 * @param {RequestInit} options
 */
function call(route, parameters, options) {
  const query = new URLSearchParams();
  for (const [name, value] of Object.entries(parameters)) {
    if (typeof value === 'string') query.append(name, value);
  }
  if (parameters.key || parameters.entry || parameters.reason) {
    return exchange(`${route}?query=header`, { 'Gabion-Query': String(query) }, options);
  }
  return exchange(String(query) ? `${route}?${query}` : route, {}, options);
}

/**
 * @param {string} path
 * @param {Record<string, string>} ownHeaders
 * @param {RequestInit} options
 * @returns {Promise<unknown>}
 */
async function exchange(path, ownHeaders, options) {
  // `Authorization` is left to the browser, for a proxy's password. Even without a token, this
  // header avoids a 401, on which the browser would forget that password.
  const token = adminToken && isTokenSendable() ? adminToken : '-';
  const headers = { ...ownHeaders, 'Gabion-Token': token };
  const response = await fetch(BASE + path, { ...options, headers }).catch(() => {
    throw new Failure(0, 'the member does not answer');
  });
  const body = await response.json().catch(() => null);
  if (response.ok && body) return body;
  const unexpected = `something else than Gabion answered, with status ${response.status}`;
  throw new Failure(response.status, body?.error ?? unexpected, body?.code);
}

/**
 * @param {string} route
 * @param {Parameters} parameters
 */
export function read(route, parameters) {
  return call(route, parameters, { signal: AbortSignal.timeout(READ_TIMEOUT_MS) });
}

/**
 * Returns the member's description of what it has done.
 * @param {string} route
 * @param {Parameters} parameters
 */
export async function write(route, parameters) {
  if (!isTokenSendable()) throw new Failure(403, 'the token is missing or wrong', 'wrong_token');
  const done = await call(route, parameters, {
    method: 'POST',
    signal: AbortSignal.timeout(WRITE_TIMEOUT_MS),
  });
  return /** @type {{message: string}} */ (done).message;
}

/**
 * @param {string} domain
 * @param {string} name
 */
export function ruleId(domain, name) {
  return JSON.stringify([domain, name]);
}

/**
 * @param {Parameters} selection The `rule` and `domain` whose keys are listed; otherwise all.
 * @returns {Promise<{state: State, rules: Rule[]}>}
 */
export async function readState(selection) {
  const answer = await read('ui/state', selection);
  const [state, rows] =
    /** @type {[State, [string, string, string, string, string, number, number, number, Extras?][]]} */ (answer);
  const hasDomains = new Set(rows.map(([domain]) => domain)).size > 1;
  const rules = rows.map(([domain, name, limiter, rate, mode, , , , extras]) => {
    const label = hasDomains ? `${name} (${domain})` : name;
    const id = ruleId(domain, name);
    return { id, domain, name, label, limiter, rate, mode, extras: extras ?? {} };
  });
  return { state, rules };
}

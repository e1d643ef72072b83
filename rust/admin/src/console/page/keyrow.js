// What every list says about a key under one rule, and what can be done about it.

import { duration, whole } from './dom.js';
import { setBadge } from './table.js';

/**
 * @typedef {import('./api.js').KeyRow} KeyRow
 * @typedef {import('./actions.js').Action} Action
 */

/** What the table stores for a key without a limit. */
const UNLIMITED = 2 ** 32 - 1;

/**
 * What can be done about a key, the main action first.
 * @param {KeyRow} row
 * @returns {Action[]}
 */
export function actionsOf(row) {
  if (row.entry === null) return [];
  const named = { limiter: row.limiter, domain: row.domain, entry: row.entry };
  const about = { subject: row.key, rule: row.rule };
  const lift = { ...about, parameters: { ...named, for: '0' } };
  const give = { ...about, parameters: named, term: true };
  const rule = `Rule ${row.rule}`;
  const ban = row.banned_s
    ? {
        ...lift,
        verb: 'Unban',
        title: 'Lift this ban?',
        effect: `${rule} will limit it as usual. Its hits so far still count.`,
      }
    : {
        ...give,
        verb: 'Ban',
        title: 'Ban this key?',
        effect:
          `${rule} will deny the requests that it counts under this key, at every member that ` +
          'has the rule. Other requests of the same client still pass.',
      };
  const afterExemption =
    row.counts_while_exempt && row.limit !== null
      ? ' Its window goes on counting, so the key may be over its quota when the exemption ends.'
      : '';
  const exempt = row.exempt_s
    ? {
        ...lift,
        verb: 'End exemption',
        title: 'End this exemption?',
        effect: `${rule} will count and limit it again.`,
      }
    : {
        ...give,
        verb: 'Exempt',
        title: 'Exempt this key?',
        effect: `${rule} will not deny it.${afterExemption}`,
      };
  const effect = `${rule} will forget its hits at every member, and lift its ban.`;
  const reset = { ...about, parameters: named, verb: 'Reset', title: 'Reset this key?', effect };
  // A dry run denies nothing, so there is nothing to gain from a ban or an exemption.
  const mayBan = row.banned_s || !(row.dry_run || row.why_no_ban);
  const bans = mayBan ? [{ ...ban, route: 'ban' }] : [];
  const exemptions = row.exempt_s || !row.dry_run ? [{ ...exempt, route: 'exempt' }] : [];
  const both = row.exempt_s ? [...exemptions, ...bans] : [...bans, ...exemptions];
  const adjustments = row.has_periods ? adjustmentsOf({ ...about, parameters: named }, rule) : [];
  return [...both, { ...reset, route: 'reset' }, ...adjustments];
}

/**
 * @param {Pick<Action, 'subject' | 'rule' | 'parameters'>} about
 * @param {string} rule
 * @returns {Action[]}
 */
function adjustmentsOf(about, rule) {
  const grant = {
    verb: 'Grant',
    title: 'Grant this key more hits?',
    effect: `${rule} will raise its limit at every member, until its period ends.`,
    route: 'grant',
    hits: 'Further hits',
  };
  const correct = {
    verb: 'Correct',
    title: 'Correct the usage of this key?',
    effect: `${rule} will add these hits to its usage at every member, and in exports.`,
    route: 'correct',
    hits: 'Hits to add, or with a minus to remove',
  };
  return [grant, correct].map((action) => ({ ...about, ...action }));
}

/**
 * How much of its limit a key has used, as the arguments of a meter.
 * @param {KeyRow} row
 * @returns {[string, number, string]}
 */
export function usageOf(row) {
  const used = row.used ?? 0;
  if (row.limit === null || row.limit === UNLIMITED) return [`${whole(used)}, no limit`, 0, ''];
  const share = Math.min(1, row.limit > 0 ? used / row.limit : 1);
  const full = row.dry_run ? 'would' : 'denied';
  const series = share === 1 ? full : share >= 0.8 ? 'delayed' : 'allowed';
  return [`${whole(used)} of ${whole(row.limit)}`, share, series];
}

/**
 * Has a badge show a key's ban or exemption, if it has one.
 * @param {HTMLElement} badge
 * @param {KeyRow} row
 */
export function setStanding(badge, { exempt_s, banned_s, dry_run }) {
  if (exempt_s) setBadge(badge, `exempt for ${duration(exempt_s)}`, 'good');
  else if (!banned_s) setBadge(badge, '');
  else if (dry_run) setBadge(badge, `would be banned for ${duration(banned_s)}`, 'trial');
  else setBadge(badge, `banned for ${duration(banned_s)}`, 'error');
}

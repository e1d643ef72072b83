// Addresses and networks: the busiest ones, and their bans and exemptions.

import { actionButton } from './actions.js';
import { dateAndTime, duration, listed, make, percent, setText } from './dom.js';
import { addressOf } from './route.js';
import { liveTable, meter, nameLink, setBadge } from './table.js';

/**
 * @typedef {import('./api.js').ClientRow} ClientRow
 * @typedef {import('./actions.js').Action} Action
 */

/**
 * When a ban or an exemption was given, and why.
 * @param {{since_unix_s?: number | null, reason?: string | null}} given
 */
export function originOf({ since_unix_s, reason }) {
  const parts = since_unix_s ? [`since ${dateAndTime(since_unix_s)}`] : [];
  return reason ? [...parts, `reason: ${reason}`] : parts;
}

/**
 * @param {ClientRow} row
 * @returns {Action | undefined}
 */
export function clientAction({ client, held }) {
  // Only the token shows which network it is.
  if (client.startsWith('id=')) return undefined;
  if (held) {
    const isBan = held.state === 'banned';
    return {
      verb: isBan ? 'Unban' : 'End exemption',
      title: isBan ? 'Lift this ban?' : 'End this exemption?',
      subject: held.network,
      effect: 'The rules will limit it as usual, unless another ban or exemption covers it.',
      route: isBan ? 'ban' : 'exempt',
      parameters: { client: held.network, for: '0' },
    };
  }
  const isNetwork = client.includes('/');
  return {
    verb: 'Ban',
    title: isNetwork ? 'Ban this network?' : 'Ban this address?',
    subject: client,
    effect:
      `Requests whose client address is ${isNetwork ? 'in it' : 'this one'} will be denied ` +
      'wherever an enforced rule applies.',
    route: 'ban',
    parameters: { client },
    term: true,
  };
}

/**
 * Has a badge show the ban or exemption that covers a client, if one does.
 * @param {HTMLElement} badge
 * @param {ClientRow} row
 */
export function setHeld(badge, { held }) {
  const text = held ? `${held.state} for ${duration(held.left_s)}` : '';
  setBadge(badge, text, held?.state === 'banned' ? 'error' : 'good');
}

/** @param {ClientRow} row */
export function factsOfClient({ client, held }) {
  if (!held) return '';
  const as = held.network === client ? [] : [`as part of ${held.network}`];
  return [...as, ...originOf(held)].join(' · ');
}

/** @returns {import('./table.js').Cells<ClientRow>} */
function clientCells() {
  const link = nameLink();
  const standing = make('span', '');
  const facts = make('div', 'quiet');
  const load = meter();
  const button = actionButton();
  /** @param {ClientRow} row */
  const update = (row) => {
    setText(link, row.client);
    if (!row.client.startsWith('id=')) link.href = addressOf('client', row.client);
    setHeld(standing, row);
    setText(facts, factsOfClient(row));
    const share = row.share ?? 0;
    load.set(`${row.is_rough ? '≥ ' : ''}${percent(share)}`, share, 'allowed');
    load.element.hidden = row.share === undefined;
    button.set(clientAction(row));
  };
  const name = make('div', '', make('div', 'line', link, standing), facts);
  return { cells: [name, load.element, button.element], update };
}

/** @param {string} id */
export function clientTable(id) {
  /** @type {import('./table.js').Column[]} */
  const columns = [
    ['Network', ''],
    ['Requests', 'meter'],
    ['Action', 'action'],
  ];
  /** @param {ClientRow} row */
  const idOf = ({ client, held, share }) => (share === undefined ? client + held?.state : client);
  return liveTable(id, columns, idOf, clientCells);
}

/**
 * Says whose clients a list lacks; empty if nobody's.
 * @param {import('./api.js').Coverage} members
 * @param {boolean} samplesHere
 * @param {string} unsampled
 */
export function gapsOf(members, samplesHere, unsampled) {
  /** @type {[string[], string][]} */
  const reasons = [
    [members.no_answer, 'no answer'],
    [members.earlier_release, 'an earlier release'],
    [members.other_secret, 'another counter secret'],
    [[...(samplesHere ? [] : ['this member']), ...members.no_samples], unsampled],
  ];
  const gaps = reasons
    .filter(([peers]) => peers.length > 0)
    .map(([peers, reason]) => `${listed(peers)} (${reason})`);
  return gaps.join(', ');
}

/**
 * The busiest networks, and what to say if there are none.
 * @param {import('./api.js').State} state
 * @returns {[ClientRow[], string]}
 */
export function networksOf({ networks, held_networks }, most = Infinity) {
  const rows = networks.busiest.slice(0, most).map((busy) => {
    const requests = busy.requests - busy.requests_error;
    return {
      client: busy.network,
      held: held_networks[busy.network],
      share: requests / Math.max(1, networks.requests),
      is_rough: requests < 0.9 * busy.requests,
    };
  });
  const whenEmpty = networks.is_hidden
    ? 'Networks are shown only with the token.'
    : 'No recent request had a client address.';
  return [rows, whenEmpty];
}

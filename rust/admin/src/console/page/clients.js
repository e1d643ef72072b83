// Addresses and networks: the busiest ones, and their bans and exemptions.

import { actionButton } from './actions.js';
import { byId, dateAndTime, duration, liveList, make, setText, short } from './dom.js';

/**
 * @typedef {import('./api.js').ClientRow} ClientRow
 * @typedef {import('./actions.js').Action} Action
 */

const FIRST_NETWORKS = 5;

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
function clientAction({ client, held }) {
  // Under a foreign host name, only the token shows which network it is.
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
      'wherever an enforced rule applies. Members of an earlier release ignore the ban.',
    route: 'ban',
    parameters: { client },
    term: true,
  };
}

/** @returns {import('./dom.js').View<ClientRow>} */
export function clientItem() {
  const name = make('code', '');
  const load = make('div', 'quiet');
  const fill = make('div', 'allowed');
  const bar = make('div', 'bar', fill);
  const standing = make('strong', '');
  const facts = make('div', 'quiet');
  const button = actionButton();
  const element = make(
    'li',
    '',
    make('div', '', name, ' ', make('span', 'quiet', 'every rule')),
    make('div', '', load, bar),
    make('div', '', standing, facts),
    make('div', 'buttons', button.element),
  );
  /** @param {ClientRow} row */
  const update = (row) => {
    const { client, held, share, requests = 0 } = row;
    const as = held && held.network !== client ? ` as ${held.network}` : '';
    const amount = row.is_rough ? 'at least' : 'about';
    setText(name, client);
    bar.hidden = share === undefined;
    fill.style.width = `${100 * (share ?? 0)}%`;
    setText(load, share === undefined ? '' : `${Math.round(100 * share)}% of requests`);
    setText(standing, held ? `${held.state} by hand${as} for ${duration(held.left_s)}` : '');
    standing.className = held?.state === 'banned' ? 'denied' : '';
    const recent = share === undefined ? [] : [`${amount} ${short(requests)} recent requests`];
    setText(facts, [...recent, ...(held ? originOf(held) : [])].join(' · '));
    button.set(clientAction(row));
  };
  return { element, update };
}

const showNetworkList = liveList(
  byId('networks'),
  (/** @type {ClientRow} */ row) => row.client,
  clientItem,
);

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
    .map(([peers, reason]) => {
      const more = peers.length > 3 ? ` and ${peers.length - 3} more` : '';
      return `${peers.slice(0, 3).join(', ')}${more} (${reason})`;
    });
  return gaps.join(', ');
}

/** @param {import('./api.js').State} state */
export function showNetworks({ networks, held_networks }) {
  const rows = networks.busiest.slice(0, FIRST_NETWORKS).map((busy) => {
    const requests = busy.requests - busy.requests_error;
    return {
      client: busy.network,
      held: held_networks[busy.network],
      requests,
      share: requests / Math.max(1, networks.requests),
      is_rough: requests < 0.9 * busy.requests,
    };
  });
  showNetworkList(rows);
  let text = 'Clients by /24, and by /48 in IPv6, under all rules. Each request counts once.';
  if (networks.is_hidden) text = 'Under this host name, networks are shown only with the token.';
  else if (rows.length === 0) text = 'No request with a client address has been sampled lately.';
  const gaps = gapsOf(networks.members, networks.samples_here, 'addresses are not sampled');
  setText(byId('networks-note'), gaps ? `${text} This leaves out ${gaps}.` : text);
  byId('networks-note').classList.toggle('incomplete', gaps !== '');
}

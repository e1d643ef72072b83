// The declared flags, each with a button to set it.

import { actionButton } from './actions.js';
import { byId, liveList, make, setText } from './dom.js';

/** @typedef {import('./api.js').Flag} Flag */

/** @returns {import('./dom.js').View<Flag>} */
function flagItem() {
  const name = make('code', '');
  const value = make('strong', '');
  const origin = make('span', 'quiet');
  const button = actionButton();
  /** @param {Flag} flag */
  const update = (flag) => {
    setText(name, flag.name);
    setText(value, flag.value);
    setText(
      origin,
      flag.set === null ? 'its default' : `set by hand; the default is ${flag.default}`,
    );
    button.set({
      verb: 'Set',
      title: 'Set this flag?',
      subject: flag.name,
      effect: `It is ${flag.value} now. The rules that depend on it follow at once.`,
      route: `flags/${encodeURIComponent(flag.name)}`,
      parameters: {},
      value: flag.value === 'on' ? 'off' : 'on',
    });
  };
  return {
    element: make('li', '', name, value, origin, make('div', 'buttons', button.element)),
    update,
  };
}

const showFlagList = liveList(byId('flags'), (/** @type {Flag} */ flag) => flag.name, flagItem);

/** @param {Flag[]} flags */
export function showFlags(flags) {
  byId('flags-section').hidden = flags.length === 0;
  showFlagList(flags);
}

// The declared flags, each with a button to set it.

import { actionButton } from './actions.js';
import { byId, make, setText } from './dom.js';
import { liveTable } from './table.js';

/** @typedef {import('./api.js').Flag} Flag */

/** @returns {import('./table.js').Cells<Flag>} */
function flagCells() {
  const name = make('span', 'name');
  const value = make('strong', '');
  const origin = make('span', 'quiet');
  const button = actionButton();
  /** @param {Flag} flag */
  const update = (flag) => {
    setText(name, flag.name);
    setText(value, flag.value);
    setText(
      origin,
      flag.set === null ? 'Its default' : `Set manually; the default is ${flag.default}`,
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
  return { cells: [name, value, origin, button.element], update };
}

const showFlagTable = liveTable(
  'flags',
  [
    ['Flag', ''],
    ['Value', 'label'],
    ['Source', 'wide'],
    ['Action', 'action'],
  ],
  (/** @type {Flag} */ flag) => flag.name,
  flagCells,
);

/** @param {Flag[]} flags */
export function showFlags(flags) {
  byId('flags-section').hidden = flags.length === 0;
  showFlagTable(flags, '');
}

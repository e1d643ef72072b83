// Carries out a change after a confirmation.

import { asFailure, hasToken, setToken, write } from './api.js';
import { byId, make, sentence, setText, typed } from './dom.js';

/**
 * `term` asks for how long and why, and `value` for a flag's value. `hits` is the label under which
 * a grant or a correction asks for its amount.
 * @typedef {{verb: string, title: string, subject: string, effect: string, route: string,
 *   rule?: string, parameters: import('./api.js').Parameters, term?: boolean, value?: string,
 *   hits?: string}} Action
 */

const MESSAGE_MS = 10_000;

const dialog = typed('confirm', HTMLDialogElement);
const revealDialog = typed('reveal', HTMLDialogElement);
const proceedButton = typed('proceed', HTMLButtonElement);
const tokenLabel = byId('token-label');
const tokenInput = typed('token', HTMLInputElement);
const reasonInput = typed('reason', HTMLInputElement);
const valueInput = typed('value', HTMLInputElement);
const adjustmentFields = typed('adjustment', HTMLFieldSetElement);
const hitsInput = typed('hits', HTMLInputElement);
const idInput = typed('adjustment-id', HTMLInputElement);
const periodInput = typed('period', HTMLSelectElement);

/** @type {Action | undefined} */
let pending;
let isSending = false;
let messageTimer = 0;
/** Whether the member accepted the page's token at the last refresh. */
let isTokenAccepted = false;

/** Has a `change` event after each action, and when the token is entered. */
export const changes = new EventTarget();

/** @param {Action} action */
function confirmAction(action) {
  pending = action;
  setText(byId('confirm-title'), action.title);
  setText(byId('confirm-subject'), action.subject);
  setText(byId('confirm-effect'), action.effect);
  setText(byId('confirm-error'), '');
  setText(proceedButton, action.verb);
  byId('term-label').hidden = !action.term;
  byId('reason-label').hidden = !action.term && !action.hits;
  setText(byId('reason-text'), action.hits ? 'Reason' : 'Reason (optional)');
  reasonInput.required = Boolean(action.hits);
  adjustmentFields.hidden = !action.hits;
  adjustmentFields.disabled = !action.hits;
  setText(byId('hits-text'), action.hits ?? '');
  byId('period-label').hidden = action.route !== 'correct';
  periodInput.value = 'current';
  for (const input of [reasonInput, hitsInput, idInput]) input.value = '';
  byId('value-label').hidden = action.value === undefined;
  valueInput.value = action.value ?? '';
  tokenLabel.hidden = isTokenAccepted;
  dialog.showModal();
}

/** A button, and a function that sets what it does. It is hidden while that is nothing. */
export function actionButton() {
  /** @type {Action | undefined} */
  let current;
  const element = make('button', '');
  element.addEventListener('click', () => current && confirmAction(current));
  /** @param {Action | undefined} action */
  const set = (action) => {
    current = action;
    element.hidden = !action;
    const under = action?.rule ? ` under ${action.rule}` : '';
    element.ariaLabel = action ? `${action.verb} ${action.subject}${under}` : null;
    setText(element, action?.verb ?? '');
  };
  return { element, set };
}

/**
 * @param {Action} action
 * @param {import('./api.js').Failure} failure
 */
function showRefusal(action, { status, message, code }) {
  let text = `Nothing was changed: ${message.replace(/; write POST .*/, '')}.`;
  if (status === 0) {
    text = 'The member did not answer, so the change may or may not have been made.';
  } else if (code === 'needs_confirmation' && pending === action) {
    text = `Nothing was changed yet: ${message.replace(/; if that is meant.*/, '')}.`;
    pending = { ...action, parameters: { ...action.parameters, confirm: 'true' } };
    setText(proceedButton, `${action.verb} anyway`);
  } else if (code === 'wrong_token') {
    text =
      'Nothing was changed: the token is missing or wrong. Enter the first line of this ' +
      "member's admin token file, or open the link that the command gabiond console prints.";
    tokenLabel.hidden = false;
    tokenInput.focus();
    tokenInput.select();
  }
  setText(byId('confirm-error'), text);
}

/** @param {Action} action */
async function send(action) {
  const parameters = { ...action.parameters };
  if (action.term) parameters.for = typed('term', HTMLSelectElement).value;
  if (action.term || action.hits) parameters.reason = reasonInput.value.trim() || null;
  if (action.hits) {
    parameters.hits = hitsInput.value;
    parameters.id = idInput.value.trim();
    parameters.period = periodInput.value;
  }
  if (action.value !== undefined) parameters.value = valueInput.value.trim();
  if (!tokenLabel.hidden) setToken(tokenInput.value.trim());
  try {
    const message = await write(action.route, parameters);
    isTokenAccepted = true;
    dialog.close();
    setText(byId('done'), sentence(message));
    clearTimeout(messageTimer);
    messageTimer = setTimeout(() => setText(byId('done'), ''), MESSAGE_MS);
    changes.dispatchEvent(new Event('change'));
  } catch (error) {
    showRefusal(action, asFailure(error));
  }
}

/**
 * Offers to enter the token until the member accepts one.
 * @param {boolean} isAccepted
 */
export function offerReveal(isAccepted) {
  isTokenAccepted = isAccepted;
  byId('unmask').hidden = isAccepted;
  if (isAccepted) return revealDialog.close();
  const refusal = hasToken() ? 'That token is wrong, or this member has none. ' : '';
  setText(
    byId('reveal-reason'),
    `${refusal}Keys are listed by id without the right token. The command gabiond console ` +
      'prints a link that has it.',
  );
}

byId('unmask').addEventListener('click', () => revealDialog.showModal());
byId('reveal-cancel').addEventListener('click', () => revealDialog.close());
revealDialog.addEventListener('submit', (event) => {
  event.preventDefault();
  tokenInput.value = typed('reveal-token', HTMLInputElement).value;
  setToken(tokenInput.value.trim());
  changes.dispatchEvent(new Event('change'));
});
// The second click of a double click must not give the second confirmation.
proceedButton.addEventListener('click', (event) => event.detail > 1 && event.preventDefault());
byId('cancel').addEventListener('click', () => dialog.close());
dialog.addEventListener('submit', (event) => {
  event.preventDefault();
  if (!pending || isSending) return;
  isSending = true;
  void send(pending).finally(() => (isSending = false));
});

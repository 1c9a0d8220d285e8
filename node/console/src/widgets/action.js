// The dialog in which every change is made. It shows the form, the dry run, the confirmation by name and the
// equivalent command, and enables its button only when all of them allow it.

/** @import { Plan } from '../lib/wire.js' */
/** @import { Child } from '../lib/dom.js' */

import { h, patch, replace } from '../lib/dom.js';
import { expected, isTransient } from '../lib/errors.js';
import { plural, sentence } from '../lib/format.js';
import {
  button,
  changeErrorNotice,
  code,
  commandLine,
  errorNotice,
  iconButton,
  muted,
  notice,
  toast,
} from './basics.js';
import { form, submitButton, textField } from './forms.js';
import { confirmDiscard, hasUnsaved, holdsSecret, markSaved, onEscape, trackChanges } from './unsaved.js';

/**
 * The action for the current content of the form.
 * @typedef {object} Prepared
 * @property {string | null} command
 * @property {() => Promise<Plan>} [dryRun]
 * @property {() => Promise<string | HTMLElement>} perform Returns a message, or content that stays in the dialog.
 */

/**
 * @typedef {object} Action
 * @property {string} title
 * @property {Child} [description]
 * @property {string} verb The text of the button.
 * @property {Child} [fields]
 * @property {string} [confirmName] Makes the action destructive: the user must type this name.
 * @property {boolean} [revealsSecret] Once the action has started, the page stays until the user dismisses the result.
 * @property {() => Prepared} prepare Throws an `InputError` while the form is incomplete.
 * @property {() => unknown} [done]
 */

/** How long the form must be unchanged before the dry run is repeated. */
const DRY_RUN_DELAY_MS = 250;

const STEPS_SHOWN_MAX = 100;

/** @param {Action} action */
export function openAction(action) {
  new ActionDialog(action).open();
}

class ActionDialog {
  #action;
  #dialog = h('dialog', { 'aria-labelledby': 'dialog-title' });
  #inputs = h('div', { class: 'stack', on: { input: () => this.#prepare(DRY_RUN_DELAY_MS) } });
  #plan = h('div', { 'aria-live': 'polite' });
  #command = h('div');
  #problem = h('div', { 'aria-live': 'polite' });
  #confirmation;
  #submit;
  /** Null while the form is invalid. @type {Prepared | null} */
  #prepared = null;
  /** @type {'blocked' | 'ready' | 'running'} */
  #state = 'blocked';

  /** @param {Action} action */
  constructor(action) {
    const { confirmName, verb } = action;
    this.#action = action;
    this.#submit = submitButton(verb, confirmName === undefined ? 'primary' : 'danger');
    this.#confirmation = confirmName === undefined ? null : textField(['Type ', code(confirmName), ' to confirm']);
    this.#confirmation?.input.addEventListener('input', () => this.#enter(this.#state));
  }

  open() {
    const { description, fields } = this.#action;
    replace(this.#inputs, fields);
    trackChanges(this.#inputs);
    const body = [description && h('p', {}, description), this.#inputs, this.#plan, this.#confirmation?.element];
    const close = iconButton('close', 'Close the dialog', () => this.#close());
    this.#show([...body, this.#command, this.#problem], [button('Close', () => this.#close()), this.#submit], close);
    onEscape(this.#dialog, () => this.#close());
    this.#dialog.addEventListener('close', () => this.#dialog.remove());
    // Inside the page, so that it closes with the page.
    document.querySelector('main')?.append(this.#dialog);
    this.#dialog.showModal();
    this.#prepare(0);
    const first = this.#dialog.querySelector('input, select, textarea, footer button');
    if (first instanceof HTMLElement) first.focus();
  }

  /** @param {Child} body @param {Child} buttons @param {Child} [close] */
  #show(body, buttons, close) {
    const title = h('h2', { id: 'dialog-title' }, this.#action.title);
    const parts = [h('header', {}, title, close), h('div', { class: 'stack' }, body), h('footer', {}, buttons)];
    replace(
      this.#dialog,
      form('', () => this.#perform(), parts),
    );
  }

  async #close() {
    if (this.#state === 'running' || holdsSecret() || (hasUnsaved(this.#dialog) && !(await confirmDiscard()))) return;
    markSaved(this.#inputs);
    this.#dialog.close();
  }

  /** @param {boolean} isHeld */
  #holdSecret(isHeld) {
    this.#dialog.toggleAttribute('data-secret', isHeld);
    // The browser would close the dialog for a repeated Escape, or for the back gesture of a phone.
    this.#dialog.setAttribute('closedby', isHeld ? 'none' : 'closerequest');
  }

  /** @param {'blocked' | 'ready' | 'running'} state */
  #enter(state) {
    this.#state = state;
    const isConfirmed = this.#confirmation?.input.value === this.#action.confirmName;
    this.#submit.disabled = state !== 'ready' || !isConfirmed;
  }

  /** @param {number} delayMs */
  #prepare(delayMs) {
    if (this.#state === 'running') return;
    try {
      this.#prepared = this.#action.prepare();
      patch(this.#problem);
    } catch (error) {
      this.#prepared = null;
      patch(this.#problem, notice('info', expected(error).message));
    }
    const prepared = this.#prepared;
    patch(this.#command, prepared && commandLine(prepared.command));
    patch(this.#plan, prepared?.dryRun && planBox(muted('Checking…')));
    this.#enter(prepared && !prepared.dryRun ? 'ready' : 'blocked');
    if (prepared?.dryRun) setTimeout(() => void this.#dryRun(prepared), delayMs);
  }

  /** @param {Prepared} prepared */
  async #dryRun(prepared) {
    const isCurrent = () => prepared === this.#prepared && this.#dialog.open;
    if (!isCurrent() || !prepared.dryRun) return;
    const result = await prepared.dryRun().catch(expected);
    if (!isCurrent()) return;
    if (result instanceof Error) {
      const retry = isTransient(result) && button('Try again', () => this.#prepare(0));
      return patch(this.#plan, h('div', { class: 'stack' }, errorNotice(result), h('div', {}, retry)));
    }
    const warnings = (result.warnings ?? []).map((text) => notice('warning', sentence(text)));
    patch(this.#plan, h('div', { class: 'stack' }, planBox(describePlan(result)), warnings));
    this.#enter(result.steps.length > 0 ? 'ready' : 'blocked');
  }

  async #perform() {
    if (this.#submit.disabled || !this.#prepared) return;
    this.#enter('running');
    patch(this.#problem);
    this.#holdSecret(this.#action.revealsSecret === true);
    const result = await this.#prepared.perform().catch(expected);
    this.#enter('ready');
    if (result instanceof Error) {
      this.#holdSecret(false);
      // The form may have been edited meanwhile, and the dry run is out of date.
      this.#prepare(0);
      return patch(this.#problem, changeErrorNotice(result));
    }
    markSaved(this.#inputs);
    if (typeof result === 'string') {
      this.#dialog.close();
      toast(result);
    } else {
      // A second click or a second Enter that was meant for the form must not dismiss the result.
      const done = button('Done', ({ detail: clicks }) => clicks < 2 && this.#dialog.close(), { kind: 'primary' });
      this.#show(result, done);
      this.#dialog.querySelector('button')?.focus();
    }
    this.#action.done?.();
  }
}

/** @param {Child} content */
const planBox = (content) =>
  h(
    'div',
    {},
    h('div', { class: 'caption' }, 'Dry run'),
    h('div', { class: 'plan', role: 'group', 'aria-label': 'Dry run', tabindex: 0 }, content),
  );

/** @param {Plan} plan */
function describePlan({ steps, findings = [] }) {
  const lines = steps.length > 0 ? steps.slice(0, STEPS_SHOWN_MAX) : ['There is nothing to do.'];
  if (steps.length > STEPS_SHOWN_MAX) lines.push(`And ${plural(steps.length - STEPS_SHOWN_MAX, 'more step')}.`);
  return [...lines, ...findings].map((line) => h('p', {}, sentence(line)));
}

// Protects what the user has typed into a form. A changed form carries the attribute `data-unsaved`, so the state ends
// with its element.

import { h } from '../lib/dom.js';
import { button } from './basics.js';

/** Marks `element` as unsaved while the user's input differs from what it holds now. @param {HTMLElement} element */
export function trackChanges(element) {
  /** @param {Element} control */
  function stateOf(control) {
    if (control instanceof HTMLInputElement) return [control.value, control.checked];
    return control instanceof HTMLSelectElement || control instanceof HTMLTextAreaElement ? control.value : null;
  }
  const state = () => JSON.stringify(Array.from(element.querySelectorAll('input, select, textarea'), stateOf));
  const initial = state();
  element.addEventListener('input', () => element.toggleAttribute('data-unsaved', state() !== initial));
}

/** @param {HTMLElement} element */
export const markSaved = (element) => element.removeAttribute('data-unsaved');

/** @param {ParentNode} within */
export const hasUnsaved = (within) => within.querySelector('[data-unsaved]') !== null;

/** Whether a dialog awaits or shows a secret that cannot be shown again. Only its own button may remove it. */
export const holdsSecret = () => document.querySelector('dialog[data-secret]') !== null;

/**
 * Calls `escaped` instead of closing the dialog. Browsers do not let a page cancel two `cancel` events in a row.
 * @param {HTMLDialogElement} dialog @param {() => unknown} escaped
 */
export function onEscape(dialog, escaped) {
  /** @param {Event} event */
  function intercept(event) {
    event.preventDefault();
    escaped();
  }
  dialog.addEventListener('keydown', (event) => event.key === 'Escape' && intercept(event));
  dialog.addEventListener('cancel', intercept);
}

/** The answer to the question that is on display. @type {Promise<boolean> | null} */
let pending = null;

/** Asks whether to discard the unsaved changes. Calls that overlap share one question. */
export function confirmDiscard() {
  pending ??= new Promise((resolve) => {
    /** The `close` event comes a frame later, when the user may have acted again. @param {boolean} discards */
    function answer(discards) {
      dialog.close();
      dialog.remove();
      pending = null;
      resolve(discards);
    }
    const keep = button('Keep editing', () => answer(false));
    const discard = button('Discard', () => answer(true), { kind: 'danger' });
    const dialog = h(
      'dialog',
      { role: 'alertdialog', class: 'question', 'aria-labelledby': 'question', 'aria-describedby': 'question-text' },
      h('h2', { id: 'question' }, 'Discard your changes?'),
      h('p', { id: 'question-text' }, 'They have not been saved.'),
      h('footer', {}, keep, discard),
    );
    onEscape(dialog, () => answer(false));
    document.body.append(dialog);
    dialog.showModal();
    keep.focus();
  });
  return pending;
}

/** Answers an open question with "keep", because its page has gone. */
export function dismissQuestion() {
  document.querySelector('dialog.question')?.dispatchEvent(new Event('cancel'));
}

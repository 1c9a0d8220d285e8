// Form controls. Each function returns the labelled element and the control inside it.

/** @import { Child } from '../lib/dom.js' */

import { h } from '../lib/dom.js';
import { InputError } from '../lib/errors.js';

/**
 * @typedef {{value?: string, hint?: Child, placeholder?: string, id?: string, type?: 'password' | 'search' |
 *   'datetime-local', list?: string}} FieldOptions
 */

/** Browsers may store what is typed, or send it to a spelling service. */
export const PRIVATE_INPUT = { autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' };

let controls = 0;

/** @param {Child} name @param {HTMLElement} control @param {Child} [hint] */
export function labelled(name, control, hint) {
  control.id ||= `control-${++controls}`;
  const help = hint && h('div', { class: 'hint', id: `${control.id}-hint` }, hint);
  if (help) control.setAttribute('aria-describedby', help.id);
  return h('div', { class: 'field' }, h('label', { for: control.id }, name), control, help);
}

/** @param {Child} name @param {FieldOptions} [options] A field with an `id` keeps the focus when its page reloads. */
export function textField(name, { hint, ...attributes } = {}) {
  const input = h('input', { type: 'text', ...PRIVATE_INPUT, ...attributes });
  return { element: labelled(name, input, hint), input };
}

/** @param {string} name @param {[value: string, text: string][]} options @param {FieldOptions} [field] */
export function selectField(name, options, { value: chosen, hint, id } = {}) {
  const choices = options.map(([value, text]) => h('option', { value, selected: value === chosen }, text));
  const input = h('select', { id }, choices);
  return { element: labelled(name, input, hint), input };
}

/** @param {Child} name @param {{checked?: boolean}} [state] */
export function checkbox(name, { checked } = {}) {
  const input = h('input', { type: 'checkbox', checked });
  return { element: h('label', { class: 'checkbox' }, input, name), input };
}

/**
 * A form that the browser never submits itself.
 * @param {string} className
 * @param {() => unknown} submit
 * @param {...Child} content
 */
export function form(className, submit, ...content) {
  /** @param {Event} event */
  function submitted(event) {
    event.preventDefault();
    submit();
  }
  return h('form', { class: className, on: { submit: submitted } }, ...content);
}

/** @param {string} text @param {'primary' | 'danger'} [kind] */
export const submitButton = (text, kind) => h('button', { type: 'submit', class: `button ${kind ?? ''}` }, text);

/** Returns the trimmed text of a field that must not be empty. @param {HTMLInputElement} input @param {string} what */
export function required(input, what) {
  if (input.value.trim() === '') throw new InputError(`Enter ${what}.`);
  return input.value.trim();
}

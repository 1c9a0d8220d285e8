// Builds and updates DOM elements. Strings always become text nodes or attribute values, never markup.

/** @typedef {Node | string | number | null | undefined | false} Leaf */
/** @typedef {Leaf | ReadonlyArray<Leaf | ReadonlyArray<Leaf | ReadonlyArray<Leaf>>>} Child */
/** @typedef {{[K in keyof HTMLElementEventMap]?: (event: HTMLElementEventMap[K]) => unknown}} Handlers */
/** @typedef {Record<string, string | number | boolean | null | undefined | Handlers> & {on?: Handlers}} Attributes */

/** The handlers are looked up for each event, so that `patch` can replace them. @type {WeakMap<object, Handlers>} */
const handlers = new WeakMap();

/**
 * Creates an HTML element. An attribute that is false, null or undefined is omitted; `on` holds event handlers.
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag @param {Attributes} [attributes] @param {...Child} children
 */
export function h(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * Creates an SVG element, like `h`.
 * @template {keyof SVGElementTagNameMap} Tag
 * @param {Tag} tag @param {Attributes} [attributes] @param {...Child} children
 */
export function svg(tag, attributes = {}, ...children) {
  return fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
}

/**
 * Makes the children of `parent` equal to `children`, and keeps the existing nodes where it can. A live view thus
 * keeps its focus, text selection and scroll position. Elements with different `data-key` attributes are never reused
 * for each other. Do not pass elements that have state of their own, such as inputs or live views.
 * @param {Element} parent @param {...Child} children
 */
export function patch(parent, ...children) {
  const existing = [...parent.childNodes];
  const wanted = nodes(children);
  wanted.forEach((node, index) => {
    const old = existing[index];
    if (old) reconcile(old, node);
    else parent.append(node);
  });
  for (const surplus of existing.slice(wanted.length)) surplus.remove();
}

/** Replaces the children of `parent`. @param {Element} parent @param {...Child} children */
export function replace(parent, ...children) {
  parent.replaceChildren(...nodes(children));
}

/**
 * Calls `resized` with the element's width, once it has one and whenever it changes.
 * @param {Element} element @param {AbortSignal} signal @param {(width: number) => void} resized
 */
export function observeWidth(element, signal, resized) {
  let width = 0;
  const observer = new ResizeObserver(() => {
    if (element.clientWidth === width || element.clientWidth === 0) return;
    width = element.clientWidth;
    // Drawing changes the element's height, which is an error inside this callback.
    requestAnimationFrame(() => resized(width));
  });
  observer.observe(element);
  signal.addEventListener('abort', () => observer.disconnect());
}

/** @template {Element} E @param {E} element @param {Attributes} attributes @param {Child[]} children */
function fill(element, { on, ...attributes }, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === false || value === null || value === undefined) continue;
    element.setAttribute(name, value === true ? '' : String(value));
  }
  listen(element, on);
  for (const node of nodes(children)) element.append(node);
  return element;
}

/** @param {Child[]} children @returns {Node[]} */
function nodes(children) {
  return children
    .flat(3)
    .filter((child) => child !== null && child !== undefined && child !== false)
    .map((child) => (child instanceof Node ? child : document.createTextNode(String(child))));
}

/** @param {Element} element @param {Handlers | undefined} on */
function listen(element, on) {
  if (!on) return void handlers.delete(element);
  handlers.set(element, on);
  for (const type of Object.keys(on)) element.addEventListener(type, dispatch);
}

/** @param {Event} event */
function dispatch(event) {
  const on = event.currentTarget && handlers.get(event.currentTarget);
  /** @type {Record<string, (event: Event) => unknown> | undefined} */ (on)?.[event.type]?.(event);
}

/** @param {ChildNode} old @param {Node} node */
function reconcile(old, node) {
  if (old instanceof Text && node instanceof Text) {
    if (old.data !== node.data) old.data = node.data;
    return;
  }
  const reusable =
    old instanceof Element &&
    node instanceof Element &&
    old.tagName === node.tagName &&
    old.getAttribute('data-key') === node.getAttribute('data-key');
  if (!reusable) return old.replaceWith(node);
  for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  listen(old, handlers.get(node));
  patch(old, [...node.childNodes]);
}

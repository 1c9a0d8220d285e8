// Views are addressed by the URL's fragment, such as `#/data?prefix=user/`. Browsers never send it to a server.

/** @typedef {Record<string, string | number | null | undefined>} Parameters Empty values are omitted. */

export function currentRoute() {
  const [path = '', query = ''] = location.hash.slice(1).split(/\?(.*)/s);
  return { path: path || '/', parameters: new URLSearchParams(query) };
}

/** @param {string} path @param {Parameters} [parameters] */
export function link(path, parameters = {}) {
  const encode = (/** @type {string} */ text) => encodeURIComponent(text).replace(/%2F|%3A/g, decodeURIComponent);
  const pairs = Object.entries(parameters)
    .filter(([, value]) => value !== null && value !== undefined && value !== '')
    .map(([name, value]) => `${name}=${encode(String(value))}`);
  return `#${path}${pairs.length > 0 ? '?' : ''}${pairs.join('&')}`;
}

/** The link to the current view with some parameters changed. @param {Parameters} changes */
export function linkWith(changes) {
  const { path, parameters } = currentRoute();
  return link(path, { ...Object.fromEntries(parameters), ...changes });
}

/** Opens a view. If it is the current one, it loads again. @param {string} target */
export function navigate(target) {
  const before = location.href;
  location.hash = target;
  if (location.href === before) dispatchEvent(new HashChangeEvent('hashchange'));
}

/** Records the state of the current view in the URL, without loading it again. @param {Parameters} changes */
export function remember(changes) {
  history.replaceState(null, '', linkWith(changes));
}

// The frame around all pages: navigation, the state of the connection, and the routing of URLs to pages.

/** @import { Identity } from './lib/wire.js' */

import { hasToken } from './lib/api.js';
import { h, patch, replace } from './lib/dom.js';
import { hasCode } from './lib/errors.js';
import { duration } from './lib/format.js';
import { currentRoute, link } from './lib/router.js';
import { Session } from './lib/session.js';
import { toggleTheme } from './lib/theme.js';
import { healthStatus } from './pages/health.js';
import { PAGES } from './pages/index.js';
import { mirroredNotice, roleBadge } from './pages/site.js';
import { empty, iconButton, pageHeader, status, toasts } from './widgets/basics.js';
import { icon } from './widgets/icons.js';
import { confirmDiscard, dismissQuestion, hasUnsaved, holdsSecret } from './widgets/unsaved.js';

/** @typedef {'logged out' | 'rejected' | 'permissions changed'} Ending */

/** Shows the console until the session ends. @param {Identity} identity @returns {Promise<Ending>} */
export async function runShell(identity) {
  const lifetime = new AbortController();
  const session = new Session(identity, lifetime.signal);
  /** @type {Ending} */
  const ending = await new Promise((end) => {
    const permissions = (/** @type {Identity} */ of) => JSON.stringify([of.kind, of.grants]);
    session.heartbeat.subscribe(lifetime.signal, () => {
      // The first heartbeat after the secret's dialog decides.
      if (holdsSecret()) return;
      const { data, error } = session.heartbeat;
      if (hasCode(error, 'UNAUTHENTICATED')) end('rejected');
      else if (data && permissions(data) !== permissions(identity)) end('permissions changed');
      else if (data?.site_role && data.site_role !== session.siteRole) end('permissions changed');
    });
    mount(session, lifetime.signal, async () => {
      if (!hasUnsaved(document) || (await confirmDiscard())) end('logged out');
    });
  });
  lifetime.abort();
  dismissQuestion();
  replace(document.body);
  return ending;
}

/** @param {Session} session @param {AbortSignal} signal @param {() => void} logOut */
function mount(session, signal, logOut) {
  const main = h('main', { class: 'stack' });
  const navigation = h('nav', { 'aria-label': 'Pages' });
  const sidebar = h('div', { class: 'sidebar', id: 'sidebar' }, navigation, account(session, logOut));
  const menu = iconButton('menu', 'Menu', () => showMenu(menu.ariaExpanded !== 'true'));
  menu.classList.add('menu');
  const showMenu = (/** @type {boolean} */ open) => {
    menu.ariaExpanded = String(sidebar.classList.toggle('open', open));
  };
  const logo = h('img', { src: '/ui/icon.svg', alt: '', width: 20, height: 20 });
  const brand = h('a', { class: 'brand', href: link('/') }, logo, 'Krita');
  const skip = h('button', { class: 'skip button', on: { click: () => focusTitle(main) } }, 'Skip to the content');
  const { indicators, banner } = connectionState(session, signal, main);
  const bar = h('div', { class: 'topbar' }, skip, menu, brand, indicators);
  replace(document.body, h('header', { class: 'frame' }, bar, banner, sidebar), main, toasts);

  let view = new AbortController();
  let shownPath = '';
  function route() {
    view.abort();
    view = new AbortController();
    const focused = document.activeElement?.id;
    const path = showPage(session, AbortSignal.any([signal, view.signal]), main, navigation);
    showMenu(false);
    const kept = path === shownPath && focused ? document.getElementById(focused) : null;
    if (kept) kept.focus();
    else if (shownPath) focusTitle(main);
    scrollTo(0, 0);
    shownPath = path;
  }
  let isAsking = false;
  /** @param {HashChangeEvent} event */
  async function leave({ oldURL }) {
    if (isAsking) return;
    if (!hasUnsaved(main) && !holdsSecret()) return route();
    isAsking = true;
    const discards = !holdsSecret() && (await confirmDiscard());
    isAsking = false;
    if (discards) route();
    // The browser has already changed the address. A view that loads again has no old one.
    else if (oldURL) history.pushState(null, '', oldURL);
  }
  addEventListener('hashchange', leave, { signal });
  addEventListener('beforeunload', (event) => (hasUnsaved(main) || holdsSecret()) && event.preventDefault(), {
    signal,
  });
  route();
}

/** @param {HTMLElement} main */
const focusTitle = (main) => main.querySelector('h1')?.focus();

/**
 * Shows the page that the URL names, and returns its path.
 * @param {Session} session
 * @param {AbortSignal} signal
 * @param {HTMLElement} main
 * @param {HTMLElement} navigation
 */
function showPage(session, signal, main, navigation) {
  const allowed = PAGES.filter((page) => page.isAllowed(session));
  const { path, parameters } = currentRoute();
  const page = path === '/' ? allowed[0] : PAGES.find((each) => each.path === path);
  const isShown = page !== undefined && allowed.includes(page);
  document.title = `${page?.title ?? 'Not found'} · ${session.identity.cluster_name ?? ''} · Krita`;

  const entries = allowed.flatMap((each, index) => {
    if (!each.icon) return [];
    const current = each.path === (page?.parent ?? page?.path) && 'page';
    return [
      each.group !== allowed[index - 1]?.group && h('div', { class: 'caption' }, each.group),
      h('a', { href: link(each.path), 'aria-current': current }, icon(each.icon), each.title),
    ];
  });
  patch(navigation, entries);

  const isMirrored = isShown && session.isReadOnly && page.isMirrored === true;
  main.classList.toggle('mirrored', isMirrored);
  if (isShown) replace(main, page.render({ session, parameters, signal }), isMirrored && mirroredNotice());
  else if (!page && path !== '/') replace(main, pageHeader('Not found'), empty('There is no such page'));
  else if (path === '/new' && session.isReadOnly) replace(main, pageHeader('New key'), empty('This site is read-only'));
  else {
    const advice = 'Log in with another token, or ask an administrator for the permission.';
    replace(main, pageHeader(page?.title ?? 'Krita'), empty('This token may not open this page', advice));
  }
  return path;
}

/** @param {Session} session @param {() => void} logOut */
function account({ identity }, logOut) {
  const name = identity.name ?? (identity.kind === 'admin' ? 'Admin token' : 'No authentication');
  return h(
    'div',
    { class: 'account' },
    h('span', { title: name }, name),
    iconButton('theme', 'Switch between light and dark', toggleTheme),
    hasToken() && iconButton('leave', 'Log out', logOut),
  );
}

/**
 * The cluster's health and the connection's state, which are visible on every page. Without a connection, the whole
 * page turns grey.
 * @param {Session} session @param {AbortSignal} signal @param {HTMLElement} main
 */
function connectionState(session, signal, main) {
  const { heartbeat, identity } = session;
  const overview = identity.may_monitor ? session.overview : null;
  const indicators = h('div', { class: 'indicators' });
  const [alert, age] = [h('span', { role: 'alert' }), h('span')];
  const banner = h('div', { class: 'banner' }, alert, age);

  function draw() {
    const isLost = heartbeat.isFailing;
    const health = overview?.data && !overview.isStale && !isLost ? overview.data.health.status : null;
    const node = (heartbeat.data ?? identity).node_id;
    patch(
      indicators,
      h('strong', {}, identity.cluster_name),
      roleBadge(session),
      overview && h('a', { href: link('/overview') }, health ? healthStatus(health) : status('neutral', 'Unknown')),
      h('span', { class: 'connection muted' }, isLost ? 'Disconnected' : `Connected to ${node}`),
    );
    patch(alert, isLost && status('bad', 'Connection lost.'));
    patch(age, isLost && `The last response from ${node} was ${duration(heartbeat.ageMs)} ago. Reconnecting…`);
    banner.classList.toggle('shown', isLost);
    main.classList.toggle('stale', isLost);
    main.classList.toggle('no-quorum', !session.hasQuorum);
  }
  heartbeat.subscribe(signal, draw);
  overview?.subscribe(signal, draw);
  return { indicators, banner };
}

// The choice between the light and the dark theme. Without a choice, the system's theme applies.

const THEME_ITEM = 'krita.theme';

export function applyTheme() {
  const chosen = localStorage.getItem(THEME_ITEM);
  if (chosen) document.documentElement.dataset['theme'] = chosen;
  else delete document.documentElement.dataset['theme'];
}

/** Switches to the other theme. Switching to the system's theme follows the system again. */
export function toggleTheme() {
  const system = matchMedia('(prefers-color-scheme: dark)').matches ? 'dark' : 'light';
  const next = (localStorage.getItem(THEME_ITEM) ?? system) === 'dark' ? 'light' : 'dark';
  if (next === system) localStorage.removeItem(THEME_ITEM);
  else localStorage.setItem(THEME_ITEM, next);
  applyTheme();
}

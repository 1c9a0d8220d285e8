// The console's entry point. It alternates between the login form and the shell.
//
// `lib/` has no knowledge of pages, `widgets/` are the parts that pages share, and `pages/` has one module per view.

import { setToken } from './lib/api.js';
import { applyTheme } from './lib/theme.js';
import { logIn } from './login.js';
import { runShell } from './shell.js';

applyTheme();

/** @type {import('./shell.js').Ending | null} */
let ending = null;
for (;;) {
  const identity = await logIn(ending === 'rejected' ? 'Your token has expired or was revoked.' : null);
  ending = await runShell(identity);
  // `logIn` checks a rejected token again, because a rotation may have replaced it since.
  if (ending === 'logged out') setToken(null);
}

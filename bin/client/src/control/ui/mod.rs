//! `kritactl ui`: opens the admin console through a proxy on a loopback address.
//!
//! The proxy verifies the node's certificate and adds the profile's token, so the browser needs neither. Anything that
//! can use the proxy therefore has the token's permissions, and `guard` restricts it to this user's console.
//!
//! ```text
//! browser ──HTTP/1.1──▶ proxy (guard) ──▶ upstream ──TLS, HTTP/2──▶ any reachable node
//! ```

#[cfg(target_os = "linux")]
mod guard;
#[cfg(target_os = "linux")]
mod launch;
#[cfg(target_os = "linux")]
mod proxy;
#[cfg(all(test, target_os = "linux"))]
mod tests;
#[cfg(target_os = "linux")]
mod upstream;

use clap::Args;

#[cfg(target_os = "linux")]
pub(super) use self::launch::run;

/// The options of `kritactl ui`.
#[derive(Args, Debug)]
#[command(after_help = "\
Serves the console on a loopback address until you press Ctrl-C, so there is no certificate warning and no token to \
paste. If a node fails, it switches to another. It accepts requests only from your own user, and not from other web \
pages. The BROWSER variable selects the browser. Requires Linux; elsewhere, open https://NODE:PORT/ui.

Examples:
  kritactl ui
  kritactl ui --no-open --local-port 8765")]
pub struct UiArguments {
    /// Print the address without opening a browser.
    #[arg(long)]
    pub no_open: bool,
    /// Listen on this port of 127.0.0.1 [default: any free port].
    #[arg(long, value_name = "PORT")]
    pub local_port: Option<u16>,
}

/// Fails on systems other than Linux, which offer no portable way to find the user of a TCP connection.
#[cfg(not(target_os = "linux"))]
pub(super) fn run(
    target: &crate::connection::Target,
    _: &UiArguments,
    _: &mut crate::output::Printer<'_>,
) -> Result<(), crate::failure::Failure> {
    Err(crate::failure::Failure::Refused(format!(
        "cannot keep other local users out of the console on this system: open https://{}/ui and enter a token",
        target.address()
    )))
}

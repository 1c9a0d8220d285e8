//! Starts the proxy of `kritactl ui`, prints its address and opens the browser.

use std::env;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use serde_json::json;
use tokio::net::TcpListener;

use super::guard::Guard;
use super::upstream::Upstream;
use super::{UiArguments, proxy};
use crate::connection::Target;
use crate::failure::{Result, refused};
use crate::note;
use crate::output::Printer;

/// Serves until the process is interrupted.
pub(in crate::control) fn run(target: &Target, arguments: &UiArguments, print: &mut Printer<'_>) -> Result {
    let mut options = target.options()?;
    // Fetching the status needs no quorum. It also reports a wrong token or certificate here instead of in the browser.
    let status = target.client()?.cluster_status()?;
    for member in status.members {
        if !options.nodes.contains(&member.address) {
            options.nodes.push(member.address);
        }
    }
    let upstream =
        Upstream::new(&options)?.with_cluster_id(&status.cluster_id).with_token_file(target.token_file());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let port = arguments.local_port.unwrap_or(0);
    let listener = runtime.block_on(TcpListener::bind((Ipv4Addr::LOCALHOST, port))).map_err(|error| {
        refused!("cannot listen on 127.0.0.1:{port}: {error}; choose another --local-port")
    })?;
    let address = listener.local_addr()?;
    let guard = Guard::new(address, rustix::process::geteuid().as_raw());
    let url = format!("http://{address}/ui");
    print.result(
        |out| writeln!(out, "the console of {} is at {url}", options.cluster_name),
        || json!({ "url": url }),
    )?;
    print.flush()?;
    note::say("press Ctrl-C to stop");
    if !arguments.no_open {
        open_browser(url);
    }
    runtime.block_on(proxy::serve(listener, guard, upstream));
    Ok(())
}

fn open_browser(url: String) {
    let program = env::var_os("BROWSER").filter(|name| !name.is_empty()).unwrap_or_else(|| "xdg-open".into());
    let mut command = Command::new(&program);
    // The browser has its own process group, so that Ctrl-C does not close it.
    command.arg(&url).env_remove("KRITA_TOKEN").process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    std::thread::spawn(move || {
        if !command.status().is_ok_and(|status| status.success()) {
            note::say(format_args!(
                "note: cannot open a browser with {}: open {url} yourself",
                program.display()
            ));
        }
    });
}

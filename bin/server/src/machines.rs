//! `init --hosts`: creates a directory for each machine, with its configuration and certificates, to be copied there.

use std::io;
use std::path::Path;

use krita_toolkit::certificates::check_hosts;
use kritaclient::node_file::read_pem;

use crate::Failure;
use crate::arguments::InitArguments;
use crate::files::{CONFIG_FILE, Secrecy, write_new};
use crate::grant::GRANT_FOLDER;
use crate::init::{Nodes, check_address};
use crate::layout::CERTIFICATES_FOLDER;
use crate::say::say;

/// The data directory within each node's directory, unless `--data-directory` overrides it.
const DATA_DIRECTORY: &str = "data";

/// Writes the files that do not exist yet.
pub(crate) fn set_up(here: &Path, arguments: &InitArguments) -> Result<(), Failure> {
    let hosts = &arguments.hosts;
    check("--hosts", hosts)?;
    let folders: Vec<String> = (1..=hosts.len()).map(|number| format!("node{number}")).collect();
    let addresses: Vec<String> = hosts.iter().map(|host| address(host, arguments.port)).collect();
    let nodes = Nodes {
        arguments,
        folders: &folders,
        ports: &vec![arguments.port; hosts.len()],
        addresses: &addresses,
        hosts,
        data_directory: DATA_DIRECTORY,
        tls_cert_path: CERTIFICATES_FOLDER,
    };
    let (_, are_made) = nodes.set_up(here)?;
    for (at, _) in are_made.iter().enumerate().filter(|(_, is_made)| !**is_made) {
        check_address(&here.join(&folders[at]).join(CONFIG_FILE), &hosts[at], &addresses[at])?;
    }
    // Include existing directories: an earlier run may have been interrupted before this step.
    for folder in &folders {
        copy_certificates(here, &here.join(folder))?;
    }
    say("\ncopy each directory to its host, and start the node there:");
    for (folder, host) in folders.iter().zip(hosts) {
        say(format_args!("  {folder}/ to {host}: kritad --config {folder}/{CONFIG_FILE}"));
    }
    say(format_args!(
        "delete node*/{GRANT_FOLDER} here afterwards, so that no later copy forms a second cluster"
    ));
    say(format_args!(
        "keep {CERTIFICATES_FOLDER}/ca.key and admin.token here; then, in this directory:\n  kritactl status"
    ));
    Ok(())
}

/// Validates the hosts given with `flag`.
pub(crate) fn check(flag: &str, hosts: &[String]) -> Result<(), Failure> {
    check_hosts(flag, hosts, "and set one --port for all hosts").map_err(Failure::new)
}

/// Formats host:port, with brackets around an IPv6 address.
pub(crate) fn address(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Copies the certificates and the node key, but not the CA key.
fn copy_certificates(here: &Path, folder: &Path) -> Result<(), Failure> {
    let (from, to) = (here.join(CERTIFICATES_FOLDER), folder.join(CERTIFICATES_FOLDER));
    crate::files::make_folder(&to)?;
    for (name, secrecy) in
        [("ca.crt", Secrecy::Public), ("node.crt", Secrecy::Public), ("node.key", Secrecy::Secret)]
    {
        let text = read_pem(&from.join(name))
            .and_then(|text| String::from_utf8(text).map_err(io::Error::other))
            .map_err(|error| Failure::new(format!("cannot read {}: {error}", from.join(name).display())))?;
        if !to.join(name).exists() {
            write_new(&to.join(name), &text, secrecy)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_checked_before_anything_is_written() {
        let check = |hosts: &[&str]| {
            check("--hosts", &hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>())
        };
        assert!(check(&["node1.example", "10.0.0.2", "fd00::3"]).is_ok());
        for (hosts, wanted) in [
            (&["a", "a"][..], "twice"),
            (&["a:8080"], "one --port"),
            (&["a", ""], "names or IP"),
            (&["a b"], "names"),
            (&["zürich.example"], "xn--"),
        ] {
            let Failure(message) = check(hosts).expect_err("it is refused");
            assert!(message.contains(wanted), "{message}");
        }
        assert_eq!((address("fd00::3", 1), address("a", 2)), ("[fd00::3]:1".to_owned(), "a:2".to_owned()));
    }
}

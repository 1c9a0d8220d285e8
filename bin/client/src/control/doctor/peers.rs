//! Checks the connection to each peer: name resolution, the port, a handshake with the cluster name and token, and
//! clock skew.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::mpsc::channel;
use std::thread;
use std::time::{Duration, Instant};

use kritaclient::blocking::Client;
use kritaclient::{Error, Profile};

use super::Check;

/// The timeout of each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// A larger clock skew causes a warning.
const CLOCK_DIFFERENCE_MAX_MS: i64 = 500;

/// How many peers are checked concurrently.
const CONCURRENCY_MAX: usize = 32;

/// Checks all peers, and returns the results in the same order. `own` is this node's address if its configuration has
/// no peers. If nothing listens at `own`, the result is only a warning, because the node may not have started yet.
pub(super) fn checks(known: &Profile, own: Option<&str>) -> Vec<Check> {
    let check = |address: &String| match own {
        Some(own) if own == address && is_free(own) => {
            let found = format!("{own}: nothing is listening, so this node is not running");
            Check::warning("peer", found, "start it with `kritad`")
        }
        _ => peer(address, known),
    };
    let addresses = if known.nodes.is_empty() { vec![known.address()] } else { known.nodes.clone() };
    let mut checks = Vec::new();
    for some in addresses.chunks(CONCURRENCY_MAX) {
        thread::scope(|scope| {
            let threads: Vec<_> = some.iter().map(|address| scope.spawn(|| check(address))).collect();
            for thread in threads {
                checks.push(thread.join().expect("checking a peer does not panic"));
            }
        });
    }
    checks
}

/// Whether nothing listens at an address.
fn is_free(address: &str) -> bool {
    let connected = resolve(address).map(|resolved| connect(&resolved));
    connected.is_ok_and(|it| it.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused))
}

fn peer(address: &str, known: &Profile) -> Check {
    let resolved = match resolve(address) {
        Ok(resolved) => resolved,
        Err(reason) => {
            return Check::bad(
                "peer",
                format!("{address}: the host name cannot be resolved: {reason}"),
                "correct the name in the peers or join setting, in DNS, or in /etc/hosts",
            );
        }
    };
    if let Err(error) = connect(&resolved) {
        return Check::bad(
            "peer",
            format!("{address}: no connection to {}: {error}", shown(&resolved)),
            "check that the node is running and that no firewall blocks the port",
        );
    }
    match clock_offset_ms(address, known) {
        Ok(difference_ms) if difference_ms.abs() > CLOCK_DIFFERENCE_MAX_MS => Check::warning(
            "peer",
            format!("{address}: reachable, but its clock differs from this host's by {difference_ms} ms"),
            "synchronize all clocks with chrony or systemd-timesyncd",
        ),
        Ok(difference_ms) => Check::good(
            "peer",
            format!("{address} ({}) is reachable; clock offset {difference_ms} ms", shown(&resolved)),
        ),
        Err(error @ Error::Denied(_)) => Check::warning(
            "peer",
            format!("{address}: reachable, but the request failed: {error}"),
            "use a token of this cluster with the monitor permission",
        ),
        Err(error) => Check::bad(
            "peer",
            format!("{address}: reachable, but the request failed: {error}"),
            error.advice(),
        ),
    }
}

fn shown(resolved: &[SocketAddr]) -> String {
    let texts: Vec<String> = resolved.iter().map(|address| address.ip().to_string()).collect();
    texts.join(", ")
}

/// Resolves a name with a timeout, which the system's resolver does not offer.
fn resolve(address: &str) -> Result<Vec<SocketAddr>, String> {
    let (done, wait) = channel();
    let name = address.to_owned();
    thread::spawn(move || {
        let resolved = name.to_socket_addrs().map(Iterator::collect::<Vec<_>>);
        // The caller may have timed out.
        let _late = done.send(resolved);
    });
    match wait.recv_timeout(STEP_TIMEOUT) {
        Ok(Ok(resolved)) if resolved.is_empty() => Err("no address found".to_owned()),
        Ok(Ok(resolved)) => Ok(resolved),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no response within {} s", STEP_TIMEOUT.as_secs())),
    }
}

/// Tries each address. Returns the last error if none accepts the connection.
fn connect(resolved: &[SocketAddr]) -> std::io::Result<()> {
    let mut last = None;
    for address in resolved {
        match TcpStream::connect_timeout(address, STEP_TIMEOUT) {
            Ok(_) => return Ok(()),
            Err(error) => last = Some(error),
        }
    }
    Err(last.unwrap_or_else(|| std::io::ErrorKind::NotFound.into()))
}

/// Connects to a peer, and returns how far its clock is ahead of ours, in milliseconds. Assumes that the peer read its
/// clock halfway through the round trip.
fn clock_offset_ms(address: &str, known: &Profile) -> Result<i64, Error> {
    let one = Profile { nodes: vec![address.to_owned()], timeout: Some(STEP_TIMEOUT), ..known.clone() };
    let client = Client::connect(one.options()?)?;
    let (sent_ms, since) = (now_ms(), Instant::now());
    let theirs = i64::try_from(client.cluster_status()?.log_time_ms).unwrap_or(i64::MAX);
    let half = i64::try_from(since.elapsed().as_millis() / 2).unwrap_or(0);
    Ok(theirs.saturating_sub(sent_ms + half))
}

fn now_ms() -> i64 {
    i64::try_from(krita_toolkit::unix_time().as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::doctor::Verdict;
    use std::net::TcpListener;

    #[test]
    fn each_kind_of_peer_connection_failure_has_its_own_message() {
        // Use the client port of an open connection: nothing listens on it, and no other process can bind it.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let streams = [(); 2].map(|()| TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let [closed, gone] = streams.each_ref().map(|stream| stream.local_addr().unwrap().to_string());
        let known = Profile { insecure: true, ..Profile::default() };
        let unresolved = peer("127.0.0.1 without a port", &known);
        assert_eq!(unresolved.verdict, Verdict::Bad);
        assert!(unresolved.found.contains("resolved"), "{unresolved:?}");
        let unreached = peer(&closed, &known);
        assert!(
            unreached.verdict == Verdict::Bad && unreached.found.contains("no connection"),
            "{unreached:?}"
        );
        let verdicts = |nodes: &[&String], own| {
            let known = Profile { nodes: nodes.iter().copied().cloned().collect(), ..known.clone() };
            checks(&known, own).iter().map(|check| check.verdict).collect::<Vec<_>>()
        };
        assert_eq!(verdicts(&[&closed], None), [Verdict::Bad]);
        let own = Some(closed.as_str());
        assert_eq!(verdicts(&[&closed], own), [Verdict::Warning], "it is about to be started");
        assert_eq!(
            verdicts(&[&closed, &gone], own),
            [Verdict::Warning, Verdict::Bad],
            "no member to join is reachable"
        );
    }
}

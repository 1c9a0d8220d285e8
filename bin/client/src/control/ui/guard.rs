//! Decides who may use the proxy of `kritactl ui`, which acts with the user's token.
//!
//! | threat | check |
//! |---|---|
//! | Another user of this machine | The kernel's socket table must show the connection as this user's. |
//! | A web page that sends requests to the loopback address | `Origin` and `Sec-Fetch-Site` must show the console. |
//! | A web page whose name resolves to the loopback address (DNS rebinding) | `Host` must be the proxy's own. |

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hyper::header::{self, HeaderMap};

/// The IPv6 table is searched too, because a client may use an IPv6 socket with an IPv4-mapped address.
const SOCKET_TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// How many times the tables are searched. They are not read atomically, so a row can be missed while other sockets
/// close.
const LOOKUPS_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
pub(super) struct Guard {
    /// The proxy's address.
    address: SocketAddr,
    user_id: u32,
}

impl Guard {
    pub(super) fn new(address: SocketAddr, user_id: u32) -> Self {
        Self { address, user_id }
    }

    /// Whether the socket that connected from `peer` is known to belong to the user. This call reads files, so it
    /// blocks.
    pub(super) fn is_own_connection(self, peer: SocketAddr) -> bool {
        let mut tables = SOCKET_TABLES.iter().cycle().take(LOOKUPS_MAX * SOCKET_TABLES.len());
        tables.find_map(|path| owner(&fs::read_to_string(path).ok()?, peer, self.address))
            == Some(self.user_id)
    }

    /// Checks that a request comes from the console, from the address bar, or from a program that is not a browser. The
    /// error is the message to send to the client.
    pub(super) fn check_request(self, headers: &HeaderMap) -> Result<(), &'static str> {
        let hosts = [self.address.to_string(), format!("localhost:{}", self.address.port())];
        let host = match Vec::from_iter(headers.get_all(header::HOST))[..] {
            [given] => hosts.iter().find(|host| given == *host),
            _ => None,
        };
        let origin = format!("http://{}", host.ok_or("the Host header must name the proxy's own address")?);
        let is_own_origin = headers.get_all(header::ORIGIN).iter().all(|given| *given == origin);
        // Check Sec-Fetch-Site too, because a browser omits Origin from most GET requests. "same-site" is rejected,
        // because it includes other ports of this machine.
        let is_own_site =
            headers.get_all("sec-fetch-site").iter().all(|site| site == "same-origin" || site == "none");
        match is_own_origin && is_own_site {
            true => Ok(()),
            false => Err("other web pages may not use the console: enter its address in the address bar"),
        }
    }
}

/// The user of the socket at `local` that is connected to `remote`, from a table in the format of `/proc/net/tcp`.
fn owner(table: &str, local: SocketAddr, remote: SocketAddr) -> Option<u32> {
    table.lines().find_map(|row| {
        let fields: Vec<&str> = row.split_whitespace().take(10).collect();
        let [_, from, to, _state, _, _, _, user_id, _, inode] = fields[..] else { return None };
        // Skip a socket that its process has closed. It has no inode, and the table may list root as its owner
        // regardless of the real user.
        let is_open = inode != "0";
        (is_open && parse_address(from)? == local && parse_address(to)? == remote)
            .then(|| user_id.parse().ok())?
    })
}

/// Parses `ADDRESS:PORT` in hexadecimal. The address consists of 32-bit words in the machine's byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let mut bytes = hex::decode(address).ok()?;
    if cfg!(target_endian = "little") {
        bytes.chunks_mut(4).for_each(<[u8]>::reverse);
    }
    let ip: IpAddr = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(octets) => Ipv4Addr::from(octets).into(),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    const TABLE: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:0050 0100007F:1000 01 00000000:00000000 00:00000000 00000000     7        0 11 1 0 20 4 30 10 -1
   1: 0100007F:1000 0100007F:0051 01 00000000:00000000 00:00000000 00000000     8        0 12 1 0 20 4 30 10 -1
   2: 0100007F:1000 0100007F:0050 01 00000000:00000000 00:00000000 00000000  1000        0 13 1 0 20 4 30 10 -1
   3: 0100007F:1001 0100007F:0050 05 00000000:00000000 03:00000F00 00000000     0        0 0 3 0
   4: 0000000000000000FFFF00000100007F:1002 0000000000000000FFFF00000100007F:0050 01 0:0 0:0 0 1001 0 14 1";

    fn owner_of(port: u16) -> Option<u32> {
        owner(TABLE, (Ipv4Addr::LOCALHOST, port).into(), (Ipv4Addr::LOCALHOST, 80).into())
    }

    #[test]
    fn connection_owner_is_the_user_of_the_client_socket() {
        assert_eq!([0x1000, 0x1002, 0x1003].map(owner_of), [Some(1000), Some(1001), None]);
    }

    #[test]
    fn closed_socket_is_not_attributed_to_root() {
        assert_eq!(owner_of(0x1001), None);
    }
}

//! Finds the client's socket of a TCP connection: its inode and owner in `/proc`, and its cgroup by sock_diag(7).

use crate::Endpoints;
use netlink_message::{ACK, REQUEST, Socket, exchange, find, message};
use nix::libc;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// The attribute with the id of the socket's cgroup of version 2; since Linux 5.8.
const INET_DIAG_CGROUP_ID: u16 = 21;
/// The size of `inet_diag_msg`.
const REPLY_BYTES: usize = 72;

pub(super) struct ClientSocket {
    pub inode: u64,
    pub uid: u32,
}

/// The inode of the client's socket, if that is in the network namespace of the process with this directory in `/proc`.
pub fn client_inode(process: &Path, endpoints: Endpoints) -> Option<u64> {
    find_client(process, endpoints).map(|client| client.inode)
}

pub(super) fn find_client(process: &Path, Endpoints { client, server }: Endpoints) -> Option<ClientSocket> {
    let wanted = [client, server].map(|end| Some(canonical(end)));
    let tables = ["net/tcp", "net/tcp6"].into_iter().flat_map(|table| File::open(process.join(table)));
    tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok)).find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let ends = [fields.next()?, fields.next()?].map(parse_address);
        let uid = fields.nth(4).filter(|_| ends == wanted)?.parse().ok()?;
        // Closed connections have the inode 0.
        let inode = fields.nth(1)?.parse().ok().filter(|inode| *inode != 0)?;
        Some(ClientSocket { inode, uid })
    })
}

/// The id of the cgroup in which the client's socket was created. Asking for it needs no privileges.
pub(super) fn cgroup_id(endpoints: Endpoints) -> Option<u64> {
    let diag = Socket::new(libc::NETLINK_SOCK_DIAG).ok()?;
    let request = message(SOCK_DIAG_BY_FAMILY, REQUEST | ACK, &[&diag_request(endpoints)]);
    let mut id = None;
    exchange(&diag, &request, |reply| id = read_cgroup_id(reply)).ok()?;
    id
}

fn read_cgroup_id(reply: &[u8]) -> Option<u64> {
    Some(u64::from_ne_bytes(*find(reply.get(REPLY_BYTES..)?, INET_DIAG_CGROUP_ID)?.first_chunk()?))
}

/// The `inet_diag_req_v2` for the one socket that is bound to `client` and connected to `server`.
fn diag_request(Endpoints { client, server }: Endpoints) -> Vec<u8> {
    let ends = [client, server].map(canonical);
    let family = if ends[0].is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut request = vec![family as u8, libc::IPPROTO_TCP as u8, 0, 0];
    // Any state.
    request.extend([0xff; 4]);
    request.extend(ends.iter().flat_map(|end| end.port().to_be_bytes()));
    for end in ends {
        match end.ip() {
            IpAddr::V4(address) => request.extend(address.octets().into_iter().chain([0; 12])),
            IpAddr::V6(address) => request.extend(address.octets()),
        }
    }
    // Any interface and any cookie.
    request.extend([0; 4].into_iter().chain([0xff; 8]));
    request
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Parses `0100007F:1226`: the address as 32-bit words in the machine's byte order, and the port.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(address.get(8 * at..8 * at + 8)?, 16).ok()?.to_ne_bytes());
    let address = match address.len() {
        8 => IpAddr::from(word(0)?),
        _ => IpAddr::from(<[u8; 16]>::try_from([word(0)?, word(1)?, word(2)?, word(3)?].as_flattened()).ok()?),
    };
    Some(SocketAddr::new(address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::super::process::find_cgroup;
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    #[cfg(target_endian = "little")]
    fn addresses_are_parsed_as_the_kernel_prints_them() {
        for (text, address) in [
            ("0100007F:1226", "127.0.0.1:4646"),
            ("0000000000000000FFFF00000100007F:1226", "127.0.0.1:4646"),
            ("00000000000000000000000001000000:0050", "[::1]:80"),
        ] {
            assert_eq!(parse_address(text), address.parse().ok(), "{text}");
        }
        assert_eq!(parse_address("local_address"), None);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_socket_is_in_the_cgroup_of_the_process_that_created_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let id = cgroup_id(Endpoints { client: stream.local_addr().unwrap(), server }).expect("the socket exists");
        assert!(find_cgroup(id).expect("cgroup2 is mounted").members.contains(&std::process::id()));
        assert_eq!(cgroup_id(Endpoints { client: ([127, 0, 0, 2], 1).into(), server }), None);
    }
}

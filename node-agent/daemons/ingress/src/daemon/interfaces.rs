//! Keeps listeners on all addresses from answering at those of interfaces that nobody has listed. A socket filter drops
//! the packets, so no connection comes about, whatever happens to the firewall.

use nix::net::if_::if_nametoindex;
use socket2::{SockFilter, SockRef};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener};

// linux/bpf_common.h, linux/filter.h
const LOAD_WORD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
const INTERFACE_INDEX: u32 = (-0x1000_i32 + 8).cast_unsigned();
const NETWORK_HEADER: u32 = (-0x10_0000_i32).cast_unsigned();
const LOOPBACK: u32 = 1;
const VERSION_MASK: u32 = 0xf000_0000;

/// A word of the IP header: its offset, a mask, and the value that it has under the mask.
type Condition = (u32, u32, u32);

/// The addresses that the listeners' filters close, each with the index of its interface if nothing may arrive there. `None`
/// until those are known to be so.
#[derive(Default)]
pub struct ClosedAddresses(Option<BTreeMap<IpAddr, Option<u32>>>);

impl ClosedAddresses {
    /// Follows the machine's addresses. `open` are the interfaces at which to answer, or `None` for all.
    pub fn refresh(
        &mut self,
        open: Option<&BTreeSet<String>>,
        sockets: &[(SocketAddr, TcpListener)],
    ) -> io::Result<()> {
        let index_of = |link: String| if_nametoindex(link.as_str()).ok().filter(|_| !netlink::is_engine_bridge(&link));
        let closed = open.into_iter().flat_map(netlink::closed_addresses);
        let closed: BTreeMap<IpAddr, Option<u32>> = closed.map(|(address, link)| (address, index_of(link))).collect();
        if self.0.as_ref() == Some(&closed) {
            return Ok(());
        }
        self.0 = None;
        for (_, socket) in sockets.iter().filter(|(address, _)| address.ip().is_unspecified()) {
            let socket = SockRef::from(socket);
            // Connections inherit the filter, so a node that closes nothing has none.
            match if closed.is_empty() { socket.detach_filter() } else { socket.attach_filter(&program(&closed)) } {
                Err(error) if closed.is_empty() && error.kind() == io::ErrorKind::NotFound => {}
                outcome => outcome?,
            }
        }
        self.0 = Some(closed);
        Ok(())
    }
}

/// The machine's own programs reach every address.
fn program(closed: &BTreeMap<IpAddr, Option<u32>>) -> Vec<SockFilter> {
    let plain = |code, value| SockFilter::new(code, 0, 0, value);
    let mut program = vec![
        plain(LOAD_WORD, INTERFACE_INDEX),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, LOOPBACK),
        plain(RETURN, u32::MAX),
    ];
    // A neighbour there could send packets for an open address.
    for index in closed.values().flatten().collect::<BTreeSet<_>>() {
        program.extend([SockFilter::new(JUMP_IF_EQUAL, 0, 1, *index), plain(RETURN, 0)]);
    }
    // Every interface has a link-local address too.
    let link_local = vec![(0, VERSION_MASK, 6 << 28), (24, 0xffc0_0000, 0xfe80_0000)];
    for conditions in closed.keys().map(|address| destination_is(*address)).chain([link_local]) {
        for (index, (offset, mask, value)) in conditions.iter().enumerate() {
            let to_next_address = 3 * (conditions.len() - 1 - index) as u8 + 1;
            program.push(plain(LOAD_WORD, NETWORK_HEADER + offset));
            program.push(plain(AND, *mask));
            program.push(SockFilter::new(JUMP_IF_EQUAL, 0, to_next_address, *value));
        }
        program.push(plain(RETURN, 0));
    }
    program.push(plain(RETURN, u32::MAX));
    program
}

fn destination_is(address: IpAddr) -> Vec<Condition> {
    match address {
        IpAddr::V4(address) => vec![(0, VERSION_MASK, 4 << 28), (16, u32::MAX, address.to_bits())],
        IpAddr::V6(address) => {
            let words = (0..4).map(|word| (24 + 4 * word, u32::MAX, (address.to_bits() >> (96 - 32 * word)) as u32));
            [(0, VERSION_MASK, 6 << 28)].into_iter().chain(words).collect()
        }
    }
}

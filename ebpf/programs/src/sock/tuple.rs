//! The addresses and ports of a socket's flow, in one form for both address families.

use crate::shared::ip::{self, AF_INET};
use abi::{Be16, Be32, FlowKey, Ip6, Uplink};
use aya_ebpf::bindings::bpf_sock_ops;
use packet::ipv6::Digest;

/// The addresses and ports of a socket's flow. IPv4 addresses are in IPv4-mapped form.
pub struct SocketTuple {
    pub local: Ip6,
    pub remote: Ip6,
    pub local_port: Be16,
    pub remote_port: Be16,
}

impl SocketTuple {
    /// The tuple of the socket that a `sock_ops` program was called for.
    #[inline(always)]
    pub fn of_connection(ops: *const bpf_sock_ops) -> Self {
        // SAFETY: this program type may read these bytes of its context, each at its own offset, so
        // no load may be merged with another. The remote port is the upper half, in network order;
        // the local one is in host order.
        unsafe {
            let word = |field: *const u32| field.read_volatile();
            let ipv4 = |field| Ip6::MAPPED.map_ipv4(Be32::from_raw(word(field)));
            let ipv6 = |first: *const u32| {
                ip::from_words([word(first), word(first.add(1)), word(first.add(2)), word(first.add(3))])
            };
            // Both families are read before one is chosen, so that each load has a constant offset.
            let v4 = (ipv4(&raw const (*ops).local_ip4), ipv4(&raw const (*ops).remote_ip4));
            let v6 = (ipv6((&raw const (*ops).local_ip6).cast()), ipv6((&raw const (*ops).remote_ip6).cast()));
            let (local, remote) = if word(&raw const (*ops).family) == AF_INET as u32 { v4 } else { v6 };
            let local_port = Be16::new(word(&raw const (*ops).local_port) as u16);
            Self {
                local,
                remote,
                local_port,
                remote_port: Be16::from_raw((word(&raw const (*ops).remote_port) >> 16) as u16),
            }
        }
    }

    /// The same flow as its other end sees it.
    #[inline(always)]
    pub fn reversed(&self) -> Self {
        Self { local: self.remote, remote: self.local, local_port: self.remote_port, remote_port: self.local_port }
    }

    /// The key of a flow from the remote end to the local one.
    #[inline(always)]
    pub fn flow_key(&self, proto: u8, uplink: &Uplink) -> FlowKey {
        let backend = self.local.embedded_ipv4();
        let backend_port = self.local_port;
        if self.remote.has_same_prefix(Ip6::MAPPED) {
            let client = self.remote.embedded_ipv4();
            FlowKey { client, backend, client_port: self.remote_port, backend_port, proto, pad: [0; 3] }
        } else {
            Digest::of(self.remote, uplink.seed).flow(self.remote_port, backend, backend_port, proto)
        }
    }
}

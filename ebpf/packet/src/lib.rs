//! Parsing and rewriting of frames for the data path: checked headers, rewrites with incremental checksums,
//! and the tunnel's headers.
//!
//! All access goes through [`Bytes`], which `programs` implements for the XDP context and tests for a slice,
//! so the same code runs in the kernel and under proptest. Everything is inlined, because the verifier must
//! see each bounds check next to its access.
//!
//! ```text
//! 0        14      34     42      50          62        76
//! | Ether  | IPv4  | UDP  | Geneve| option 12 | Ether   | IPv4 | TCP ...      a tunnelled frame
//!                                             0         14                     after decapsulation
//! ```
#![no_std]

#[cfg(test)]
extern crate std;

mod bytes;
mod checksum;
mod dns;
pub mod exchange;
mod fast_path;
pub mod flows;
mod fragment;
mod hash;
mod headers;
pub mod http;
pub mod icmp;
pub mod ipv6;
mod mss;
mod normalize;
mod reset;
mod rewrite;
#[cfg(test)]
mod tests;
mod tunnel;

pub use bytes::Bytes;
pub use checksum::{Checksum, partial_checksum, partial_checksum_v6, stable_udp_checksum};
pub use dns::{DNS_PORT, DNS_QUERY_MAX, Query, has_valid_checksums};
pub use fast_path::{parse_fast_ipv4, parse_fast_ipv6};
pub use fragment::{Fragmentation, has_more_fragments, may_fragment};
pub use hash::FlowHash;
pub use headers::{ETHERNET, IPV4, Ipv4, Skip, TCP, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN, Transport, UDP, ether_type};
pub use mss::{Mss, clamp_mss, find_mss};
pub use normalize::{TAG, Untagged, WithoutOptions, put_tag, without_options, without_tags};
pub use reset::{RESET_LEN, reset};
pub use rewrite::{
    Rewrite, checksum_at, decrement_ttl, rewrite, rewrite_addrs, set_destination, set_macs, set_source, swap_macs,
};
pub use tunnel::{
    ENCAP, GENEVE_PORT, Inner, Kind, OUTER, Outer, Target, TunnelError, encap_headers, is_proof_request,
    make_probe_reply, parse_tunnel, tunnel_to,
};

/// Where the network header starts in a frame that begins with Ethernet.
pub const L3: usize = ETHERNET;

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
//!                                             0         14                     after `strip`
//! ```
#![no_std]

mod bytes;
mod checksum;
mod dns;
pub mod flows;
mod hash;
mod headers;
pub mod http;
pub mod icmp;
mod mss;
mod pieces;
mod plain;
mod reset;
mod rewrite;
pub mod six;
#[cfg(test)]
mod tests;
mod tunnel;
mod usual;

pub use bytes::Bytes;
pub use checksum::Checksum;
pub use dns::{DNS_PORT, DNS_QUERY_MAX, Query};
pub use hash::FlowHash;
pub use headers::{ETHERNET, IPV4, Ipv4, Skip, TCP, TCP_ACK, TCP_FIN, TCP_RST, TCP_SYN, Transport, UDP, ether_type};
pub use mss::{Mss, clamp_mss, find_mss};
pub use pieces::{Cut, is_piece, may_be_cut};
pub use plain::{Plain, TAG, Untagged, put_tag, without_options, without_tags};
pub use reset::{RESET_LEN, reset};
pub use rewrite::{Rewrite, age_ipv4, checksum_at, lead, rewrite, set_destination, set_macs, set_source, swap_macs};
pub use tunnel::{
    ENCAP, GENEVE_PORT, Inner, Kind, OUTER, Outer, Target, TunnelError, answer_probe, in_front, inner, tunnel_to,
};
pub use usual::{usual, usual_six};

/// Where the network header starts in a frame that begins with Ethernet.
pub const L3: usize = ETHERNET;

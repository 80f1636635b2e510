//! Packets that arrive from clients and from other nodes.
//!
//! The logic is written once, over [`frame::Frame`], and compiled for two hooks: nearly every
//! `xdp_foo` below has a twin `tc_in_foo` at TC ingress. Comments use the first name for both.
//!
//! ```text
//! xdp_uplink   everything that arrives (`fast_path` first: cached flows, and packets for no service)
//!   ├─ xdp_vlan, xdp_options          strip the tag or options, then run xdp_uplink again
//!   ├─ xdp_fragment, xdp_icmp         packets without ports
//!   ├─ xdp_policy                     services with allow lists, affinity or DSR
//!   ├─ xdp_admit ─ xdp_deliver        a local backend: the flow table, then the veth; also TCP resets
//!   ├─ xdp_snat ─ xdp_snat_forward    an external backend; xdp_snat_reply and xdp_snat_icmp for the way back
//!   ├─ xdp_dns                        queries to the node's name server
//!   ├─ xdp_proof                      the agent's test of the driver
//!   ├─ xdp_icmp_error                 ICMP errors for packets that were not forwarded
//!   ├─ xdp_tunnel_icmp_frag, xdp_reply_icmp, xdp_routed    packets from other nodes
//!   └─ xdp_v6*                        the same for IPv6
//! ```

pub mod classify;
mod dns;
mod fast_path;
mod forward;
mod fragment;
pub mod frame;
mod icmp;
mod icmp_error;
mod ip_options;
mod ipv6;
mod local_delivery;
mod native_routing;
mod policy;
mod proof;
mod snat;

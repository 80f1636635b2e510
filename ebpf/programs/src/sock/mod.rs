//! Programs at sockets, which see no packets.
//!
//! ```text
//! connect4, ...      socket load balancing: connect, sendmsg, recvmsg and getpeername, for both families
//! socket_stats       counts the traffic and resets of load-balanced connections
//! intention_check    new connections to allocations whose ports are protected by intentions
//! ```

mod intentions;
mod socket_lb;
mod socket_lb_ipv6;
mod stats;

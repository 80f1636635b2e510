//! Programs that run at sockets instead of interfaces. All but the last are attached to the root
//! cgroup, so they see every socket of the machine.
//!
//! ```text
//! connect4, ...      socket load balancing: connect, sendmsg, recvmsg and getpeername, for both families
//! socket_stats       counts the traffic and resets of load-balanced connections
//! traffic_ingress, traffic_egress    count the traffic of each caller, service and instance
//! intention_check    new connections to allocations whose ports are strict, fenced or protected by intentions
//! ```
//!
//! The socket hooks, `socket_stats` and `intention_check` also do the work of the service [`mesh`].

mod docker_dns;
mod egress;
mod fence;
mod intentions;
mod mesh;
mod socket_lb;
mod socket_lb_ipv6;
mod stats;
mod traffic;
mod tuple;
mod unmatched;

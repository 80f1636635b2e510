//! The configuration of the node's DNS server.

use resolver::{Recursion, TtlSettings};
use std::net::SocketAddr;

/// The `dns` block, with the addresses that the binary has resolved for it. By default, DNS listens only at port 53 of
/// the node's overlay address.
#[derive(Clone, Debug, Default)]
pub struct DnsServerConfig {
    pub options: config::Dns,
    /// An additional address to listen at.
    pub bind: Option<SocketAddr>,
    /// Further addresses, at which the kernel does not answer.
    pub more_addresses: Vec<SocketAddr>,
    /// The addresses of `options.consul`: DNS servers of a Consul cluster that is still running.
    pub consul_servers: Vec<SocketAddr>,
}

impl DnsServerConfig {
    /// The addresses to listen at, besides the overlay address.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.bind.into_iter().chain(self.more_addresses.iter().copied())
    }

    /// Where names outside the cluster are looked up, and for whom besides allocations.
    pub fn recursion(&self) -> Recursion {
        let clients = self.options.allow_recursion.iter().map(|range| (range.addr(), range.prefix_len()));
        Recursion {
            servers: self.options.recursors.clone(),
            clients: clients.collect(),
            timeout: self.options.recursor_timeout,
        }
    }

    pub fn ttls(&self) -> TtlSettings {
        TtlSettings { services: self.options.service_ttls.clone(), node: self.options.node_ttl }
    }
}

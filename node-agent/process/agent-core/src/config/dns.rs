//! The configuration of the node's DNS server.

use resolver::{Recursion, TtlSettings};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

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

    /// How the machine's programs reach the resolver.
    pub fn for_local_clients(&self, data_dir: &std::path::Path) -> Option<drivers::ClusterDns> {
        let mut resolver = self.bind.filter(|bind| bind.port() != 0)?;
        match resolver.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => resolver.set_ip(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => resolver.set_ip(Ipv6Addr::LOCALHOST.into()),
            _ => {}
        }
        Some(drivers::ClusterDns {
            resolver,
            address_file: data_dir.join("dns-address"),
            domain: self.options.domain.clone(),
            resolver_addresses: Vec::new(),
            is_port_taken: false,
        })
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

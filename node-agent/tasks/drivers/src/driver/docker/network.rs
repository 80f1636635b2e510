//! The part of a container's `config` that concerns its network: namespace, ports, host name and nameservers.

use super::config::{ConfigReader, Read};
use crate::driver::etc_files::{
    LOCAL_HOSTS, default_hostname, group_dns, hosts_file, nodes_hosts, requested_hostname, resolv_conf,
};
use docker_client::{Endpoint, Network, Published, SandboxSpec, sandbox_name};
use model::{AllocId, DnsConfig, NetworkMode, Plugin, TaskGroup};
use ordered::CollectMap;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;

impl ConfigReader<'_> {
    pub(super) fn network(&self) -> Read<Network> {
        let alloc = self.launch.alloc;
        if self.wants_default_network() {
            return match self.launch.container_network.filter(|_| self.attaches_containers) {
                Some(own) => {
                    let hostname = self.text("hostname").unwrap_or_else(|| self.alloc_hostname());
                    Ok(self.joined(&own.netns, alloc.network_id(&self.launch.task.name), hostname))
                }
                None if !self.attaches_containers
                    && alloc.task_group().is_some_and(TaskGroup::needs_attached_containers) =>
                {
                    let problem = "this node cannot attach containers to the overlay, which the `mesh.` settings need";
                    Err(self.invalid("network", problem))
                }
                None => Ok(Network::Engine(self.published()?)),
            };
        }

        // As in Nomad, the task's setting takes precedence over its group's.
        match (self.requested_mode().as_deref(), &self.launch.netns) {
            (Some("host"), _) => Ok(Network::Host),
            (Some("none"), _) => Ok(Network::None),
            (Some(mode), _) if mode.starts_with("container:") || mode.starts_with("ns:") => {
                let problem = format!(
                    "mode `{mode}` is not allowed, because it joins a foreign namespace; use a group network in bridge mode"
                );
                Err(self.invalid("network_mode", &problem))
            }
            (Some(name), _) => Ok(Network::Named(name.to_owned(), self.published()?)),
            (None, Some(netns)) => Ok(self.joined(netns, alloc.id, self.alloc_hostname())),
            (None, None) => Err(self.invalid("network", "the allocation has no network namespace")),
        }
    }

    /// See [`crate::TaskSpec::container_ports`].
    pub fn container_ports(&self) -> Read<Option<Vec<Published>>> {
        (self.attaches_containers && self.wants_default_network()).then(|| self.published()).transpose()
    }

    /// The container's overlay address, in its own network or its group's.
    pub fn address(&self) -> Option<IpAddr> {
        self.launch.container_network.map(|own| own.address).or(self.launch.address)
    }

    /// The node's address in that network.
    pub fn resolver(&self) -> Option<IpAddr> {
        self.launch.container_network.map(|own| own.gateway).or(self.launch.resolver)
    }

    fn requested_mode(&self) -> Option<String> {
        self.text("network_mode").filter(|mode| !mode.is_empty())
    }

    fn wants_default_network(&self) -> bool {
        match self.requested_mode() {
            Some(mode) => mode == "default" || mode == "bridge",
            None => self.launch.alloc.task_group().is_none_or(|group| group.network_mode() == NetworkMode::Host),
        }
    }

    /// A namespace that the agent has created for the network with this id.
    fn joined(&self, netns: &Path, id: AllocId, hostname: String) -> Network {
        if self.joins_namespaces {
            return Network::Namespace(netns.to_owned());
        }
        Network::Sandbox(SandboxSpec {
            name: sandbox_name(&id.to_string()),
            node: self.launch.node.id.short(),
            alloc: self.launch.alloc.id.to_string(),
            netns: netns.to_owned(),
            hostname,
        })
    }

    /// Name and address settings of a container. They are only supported in user-defined networks.
    pub(super) fn endpoint(&self, network: &Network) -> Read<Endpoint> {
        let keys = ["network_aliases", "ipv4_address", "ipv6_address"];
        let mac = self.text("mac_address").filter(|mac| !mac.is_empty());
        let requested = keys.into_iter().find(|key| self.config.config.contains_key(*key));
        match (requested.or(mac.as_ref().map(|_| "mac_address")), network) {
            (Some(key), network) if !matches!(network, Network::Named(..)) => {
                Err(self.invalid(key, "requires a user-defined network of the engine; set one in `network_mode`"))
            }
            _ => Ok(Endpoint {
                aliases: self.texts("network_aliases"),
                ipv4: self.text("ipv4_address"),
                ipv6: self.text("ipv6_address"),
                mac,
            }),
        }
    }

    fn published(&self) -> Read<Vec<Published>> {
        let publish = |label: String| {
            let port = self.launch.alloc.ports.iter().find(|port| port.label == label);
            let port =
                port.ok_or_else(|| self.invalid("ports", &format!("the group's network has no port `{label}`")))?;
            let address = port.socket_addr(self.launch.node.address).ip().to_string();
            Ok(Published { address, host_port: port.host_port, to: port.to })
        };
        self.texts("ports").into_iter().map(publish).collect()
    }

    fn group_hostname(&self) -> Option<String> {
        requested_hostname(self.launch, &|text| self.resolve(text))
    }

    fn alloc_hostname(&self) -> String {
        self.group_hostname().unwrap_or_else(|| default_hostname(self.launch.alloc.id))
    }

    /// The container's host name. Tasks that join a shared network namespace also share its host name.
    pub(super) fn hostname(&self, network: &Network) -> Read<Option<String>> {
        if self.text("uts_mode").as_deref() == Some("host") {
            let conflict = "with uts_mode = \"host\" it is that of the node; remove one of them";
            let is_requested = self.text("hostname").is_some();
            return if is_requested { Err(self.invalid("hostname", conflict)) } else { Ok(None) };
        }
        match (network, self.text("hostname")) {
            (Network::Sandbox(_), Some(_)) if !self.wants_default_network() => Err(self.invalid(
                "hostname",
                "set it in the group's network block: tasks that share a network namespace share their host name",
            )),
            (Network::Sandbox(_), _) => Ok(None),
            (Network::Host, None) => Ok(self.group_hostname()),
            (_, requested) => Ok(Some(requested.unwrap_or_else(|| self.alloc_hostname()))),
        }
    }

    /// DNS settings; those of the task take precedence over those of its group.
    pub fn dns(&self) -> DnsConfig {
        let group = group_dns(self.launch, &|text| self.resolve(text));
        let or = |own: Vec<String>, groups: Vec<String>| if own.is_empty() { groups } else { own };
        DnsConfig {
            servers: or(self.texts("dns_servers"), group.servers),
            searches: or(self.texts("dns_search_domains"), group.searches),
            options: or(self.texts("dns_options"), group.options),
        }
    }

    /// Generated files for `/etc`. In a network that the agent has created, it determines names instead of the engine.
    pub(super) fn files(&self, network: &Network) -> Read<BTreeMap<String, String>> {
        if !matches!(network, Network::Sandbox(_) | Network::Namespace(_)) {
            return Ok(BTreeMap::new());
        }
        let hostname = self.text("hostname").unwrap_or_else(|| self.alloc_hostname());
        // In its default network, Podman passes on the node's entries and gives the node a name.
        let hosts = match self.resolver().filter(|_| self.plugin == Plugin::Podman && self.wants_default_network()) {
            Some(node) => {
                hosts_file(&nodes_hosts(), &hostname, self.address())
                    + &self.extra_hosts(Some(node))?
                    + &format!("{node} host.containers.internal host.docker.internal\n")
            }
            None => hosts_file(LOCAL_HOSTS, &hostname, self.address()) + &self.extra_hosts(self.resolver())?,
        };
        let resolver = resolv_conf(&self.dns(), self.resolver());
        let resolver = resolver.map(|text| ("/etc/resolv.conf".to_owned(), text));
        let names = [("/etc/hosts".to_owned(), hosts), ("/etc/hostname".to_owned(), hostname + "\n")];
        Ok(names.into_iter().chain(resolver).collect_map())
    }

    /// The lines that `extra_hosts` adds to the hosts file. `gateway` is the node's address in the container's network.
    pub fn extra_hosts(&self, gateway: Option<IpAddr>) -> Read<String> {
        let mut hosts = String::new();
        for line in self.texts("extra_hosts") {
            let invalid = || self.invalid("extra_hosts", &format!("invalid entry `{line}`: expected name:IP-address"));
            let (name, address) = line.split_once(['=', ':']).ok_or_else(invalid)?;
            let address: Option<IpAddr> = match address.trim_matches([' ', '[', ']']) {
                "host-gateway" => gateway,
                "own-address" => self.address(),
                address => address.parse().ok(),
            };
            let address = address.ok_or_else(invalid)?;
            hosts.push_str(&format!("{address} {name}\n"));
        }
        Ok(hosts)
    }
}

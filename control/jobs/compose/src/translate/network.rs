//! A service's names, published ports, routes and health check.
//!
//! Each name is a service of the catalog whose virtual address forwards all ports. Each published port is a further
//! one, because it has its own target and its own list of allowed clients.

use super::draft::{Draft, dns_label};
use super::hcl::{Block, quote};
use super::networks::{Audience, names_of};
use crate::load::long_syntax::port_range;
use crate::node::Node;
use crate::plan::{Kind, Port};
use crate::problem::Result;
use model::alloc::{TCP_ONLY, UDP_ONLY};
use model::job::driver::builtin::{HEALTHCHECK, NO_PORT};
use model::mesh::guard::ONLY_PROTOCOL_KEY;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

/// SSH and meshctl's own.
const PORTS_OF_NODE: [u16; 4] = [22, 4646, 4647, 4648];
/// Each check runs the test again, which is too much for a range of ports.
const CHECKED_PORTS_MAX: usize = 8;

impl Draft<'_> {
    pub fn network(&mut self) -> Result<()> {
        let service = self.service;
        // A one-off container calls its service by name, as in `compose run db psql -h db`.
        let names = if self.is_one_off() { BTreeSet::new() } else { self.names()? };
        let check = self.check()?;
        let main_port = self.main_port()?;
        let mut hosts: Vec<_> = service["extra_hosts"].texts()?.iter().map(|host| host.replacen('=', ":", 1)).collect();
        let mut meta = Vec::new();
        let mut has_address = false;
        let mut published = Vec::new();

        match service["network_mode"].text()? {
            "" | "bridge" | "default" => {
                published = self.publish(&check)?;
                has_address = true;
                meta.push(("vip_port", quote("any")));
                if main_port.is_none() {
                    // No port shows at which addresses it listens, and Docker's networks have only IPv4.
                    meta.push(("mesh.families", quote("ipv4")));
                }
                // Programs bind to their own name, and checks call it before the virtual address has an instance.
                hosts.extend(names.iter().map(|name| format!("{name}:own-address")));
            }
            mode @ ("host" | "none") => {
                self.config.text("network_mode", mode);
                if !service["ports"].items().is_empty() {
                    self.findings.warn(&service["ports"], format!("`ports` has no effect in network mode {mode}"));
                }
            }
            _ => return Err(service["network_mode"].invalid("bridge, host or none, as services share no network")),
        }
        // Nodes answer for `consul` whatever the cluster's domain is.
        let domain = format!("{}.ns.consul", dns_label(&self.project.name));
        self.config.texts("dns_search_domains", &[vec![domain.as_str()], service["dns_search"].texts()?].concat());
        self.config.texts("dns_options", &service["dns_opt"].texts()?).texts("extra_hosts", &hosts);

        if self.kind != Kind::OneShot {
            for label in &self.labels(&names) {
                let mut block = catalog_service(label, main_port.unwrap_or(NO_PORT), &["proto=udp"]);
                let mut meta = meta.clone();
                if has_address {
                    meta.extend(self.admit(label, Audience::OwnNetworks));
                }
                self.group.add(block.map("meta", &meta).add(&check));
            }
        }
        self.names = names;
        for block in &published {
            self.group.add(block);
        }
        if has_address {
            self.join_networks();
        }
        let routes = &service["x-meshctl"]["routes"];
        if routes.is_set() {
            let Some(port) = main_port else {
                return Err(routes.problem("`routes` needs `port`, at which the container listens"));
            };
            let tags: Vec<String> = routes.texts()?.into_iter().map(route_tag).collect();
            let name = format!("{}-http", self.id);
            let mut meta = Vec::new();
            if has_address {
                meta.extend(self.admit(&name, Audience::Everybody));
                if !tags.iter().any(|tag| tag.contains("proto=udp")) {
                    meta.push((ONLY_PROTOCOL_KEY, quote("tcp")));
                }
            }
            self.group.add(catalog_service(&name, port, &tags).map("meta", &meta).add(&check));
        }
        Ok(())
    }

    /// All that other services may call this one.
    fn names(&mut self) -> Result<BTreeSet<String>> {
        for link in self.service["links"].items() {
            link.text()?;
        }
        let mut texts = BTreeSet::new();
        for name in &names_of(&self.project.root, self.name, self.service) {
            let Some(text) = name.non_empty()?.filter(|text| *text != "localhost") else { continue };
            if text.contains('.') {
                self.findings
                    .warn(name, format!("other services cannot use a name with dots; they can use `{}`", self.id));
            }
            texts.insert(text.to_owned());
        }
        Ok(texts)
    }

    /// The DNS labels of the names without dots. The job's own is first, as metrics name a caller by its first service.
    fn labels(&self, names: &BTreeSet<String>) -> Vec<String> {
        let mut aliases: BTreeSet<String> =
            names.iter().filter(|name| !name.contains('.')).map(|name| dns_label(name)).collect();
        aliases.remove(&self.id);
        let mut labels = vec![self.id.clone()];
        labels.extend(aliases);
        labels
    }

    fn main_port(&self) -> Result<Option<u16>> {
        let published = self.service["ports"].items().iter().filter(|port| port["protocol"].as_text() == Some("tcp"));
        let mut ports = published.map(|port| &port["target"]).chain(self.service["expose"].items());
        let first = ports.find_map(|port| port.as_text()?.trim_end_matches("/tcp").parse().ok());
        Ok(self.service["x-meshctl"]["port"].number()?.or(first))
    }

    fn check(&mut self) -> Result<Block> {
        let health = &self.service["healthcheck"];
        let test =
            if health["disable"].flag(false)? { vec![quote("NONE")] } else { self.store.command(&health["test"])? };
        if !matches!(health["test"].texts()?[..], [] | ["NONE", ..] | ["CMD" | "CMD-SHELL", _, ..]) {
            return Err(health["test"].problem("a test must be CMD or CMD-SHELL with a command, or NONE"));
        }
        let mut check = Block::new("check");
        check.text("name", "healthcheck").text("type", "script").text("task", &self.id);
        check.text("command", HEALTHCHECK).list("args", &test);
        for key in ["interval", "timeout"] {
            let duration = health[key].duration()?.filter(|duration| !duration.is_zero());
            check.duration(key, duration.unwrap_or(Duration::from_secs(30)).max(Duration::from_secs(1)));
        }
        check.raw("failures_before_critical", health["retries"].number::<u16>()?.unwrap_or(3));
        Ok(check)
    }

    /// Adds the group's network. Returns the catalog services of its published ports.
    fn publish(&mut self, check: &Block) -> Result<Vec<Block>> {
        let mut network = Block::new("network");
        network.text("mode", "bridge");
        // Otherwise a node of 0.5.0 would also open the port of each service at a dynamic port.
        self.group.map("meta", &[("meshctl_host_ports", quote("labelled"))]);
        let mut dynamic: BTreeMap<u16, BTreeSet<String>> = BTreeMap::new();
        let mut services = Vec::new();
        for item in self.service["ports"].items() {
            let port = port_of(item)?;
            if item["published"].parse("a port", port_range)?.is_some_and(|range| range.len() > 1) {
                let first = port.published;
                self.findings
                    .warn(item, format!("only port {first} of the range is opened, and it leads to all instances"));
            }
            match port.published {
                0 if port.address.is_some() => return Err(item.problem("a port at an address needs a fixed number")),
                0 => {
                    dynamic.entry(port.target).or_default().insert(port.protocol);
                }
                // Files list a port once for each address family.
                _ if self.ports.iter().any(|other| is_same_mapping(other, &port)) => {}
                _ => {
                    let mut block = self.fixed_port_service(item, &port)?;
                    if port.protocol == "tcp" && services.len() < CHECKED_PORTS_MAX {
                        block.add(check);
                    }
                    services.push(block);
                    self.ports.push(port);
                }
            }
        }
        for (target, protocols) in dynamic {
            let ending = match (protocols.contains("tcp"), protocols.contains("udp")) {
                (true, true) => "",
                (_, false) => TCP_ONLY,
                (false, true) => UDP_ONLY,
            };
            let label = format!("port_{target}{ending}");
            network.add(Block::named("port", &label).raw("to", target));
            // Intentions and a strict mesh close a host port to the clients that no service lists.
            let name = format!("{}-port-{target}", self.id);
            let mut meta = vec![("mesh.allow", quote("0.0.0.0/0, ::/0"))];
            meta.extend(self.admit(&name, Audience::Everybody));
            if let [only] = Vec::from_iter(&protocols)[..] {
                meta.push((ONLY_PROTOCOL_KEY, quote(only)));
            }
            let mut block = Block::new("service");
            block.text("name", &name).text("port", &label).map("meta", &meta);
            services.push(block);
        }
        self.group.add(&network);
        Ok(services)
    }

    fn fixed_port_service(&mut self, item: &Node, port: &Port) -> Result<Block> {
        let earlier = self.ports.iter().filter(|other| other.published == port.published).count();
        let suffix = if earlier == 0 { String::new() } else { format!("-{earlier}") };
        let name = format!("{}-{}{suffix}", self.id, port.published);

        let is_local = port.address.is_some_and(|address| address.is_loopback());
        let mut meta = Vec::new();
        if is_local {
            meta.push(("mesh.allow", quote("127.0.0.1")));
        }
        if item["app_protocol"].text()? == "http" {
            meta.push(("mesh.app_protocol", quote("http")));
        }
        meta.extend(self.admit(&name, if is_local { Audience::OwnNetworks } else { Audience::Everybody }));
        meta.push((ONLY_PROTOCOL_KEY, quote(&port.protocol)));

        let mut block = catalog_service(&name, port.target, &[port.tag()]);
        block.map("meta", &meta);
        Ok(block)
    }
}

/// `published` is 0 if the node chooses it.
fn port_of(item: &Node) -> Result<Port> {
    let Some(target @ 1..) = item["target"].number::<u16>()? else {
        return Err(item.problem("`target` is missing"));
    };
    // Docker gives each replica a port of a range. Here all are behind the first.
    let published = item["published"].parse("a port", port_range)?.map_or(0, |range| *range.start());
    let address = item["host_ip"].parse("an IP address", |text| text.parse::<IpAddr>().ok())?;
    let protocol = item["protocol"].text()?.to_owned();
    if protocol != "tcp" && protocol != "udp" {
        return Err(item["protocol"].invalid("tcp or udp"));
    }
    if PORTS_OF_NODE.contains(&published) {
        return Err(item.problem(format!("the nodes themselves need port {published}; publish another one")));
    }
    Ok(Port {
        at: item.at.clone(),
        address: address.filter(|address| !address.is_unspecified()),
        published,
        target,
        protocol,
    })
}

fn is_same_mapping(a: &Port, b: &Port) -> bool {
    a.tag() == b.tag() && a.target == b.target && a.address.is_some() == b.address.is_some()
}

fn catalog_service(name: &str, port: u16, tags: &[impl AsRef<str>]) -> Block {
    let mut block = Block::new("service");
    block.text("name", name).text("port", &port.to_string()).texts("tags", tags);
    block
}

/// A route is a host, a path or both, and then options.
fn route_tag(route: &str) -> String {
    let (place, options) = route.split_at(route.find(' ').unwrap_or(route.len()));
    format!(
        "urlprefix-{place}{}{options}",
        if place.contains('/') || options.contains("proto=tcp") || options.contains("proto=udp") { "" } else { "/" }
    )
}

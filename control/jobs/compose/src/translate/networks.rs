//! Keeps a project's `networks` apart, and other jobs out of them, by intentions.
//!
//! Each network is a service of the catalog that all its members register, which gives them its identity. So a name needs
//! one intention for each network of its service, however many services there are.

use super::Settings;
use super::draft::{Draft, dns_label};
use super::hcl::{Block, quote};
use super::keys::Findings;
use crate::node::Node;
use crate::plan::{Intention, Service};
use model::mesh::identity::NETWORK_PREFIX;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    OwnNetworks,
    /// It is published.
    Everybody,
}

impl Draft<'_> {
    pub fn join_networks(&mut self) {
        let identities: BTreeSet<String> = joined(self.service).into_iter().map(identity_of).collect();
        let mut meta = vec![("meshctl_short_names", quote("true"))];
        meta.extend(self.internal_peers().map(|peers| ("mesh.egress", quote(&peers))));
        for identity in identities {
            let mut block = Block::new("service");
            self.group.add(block.text("name", &identity).map("meta", &meta));
        }
    }

    /// If all of the service's networks are `internal`: the names of their members, which are all that it may reach.
    fn internal_peers(&self) -> Option<String> {
        let root = &self.project.root;
        let networks = joined(self.service);
        if !networks.iter().all(|name| root["networks"][*name]["internal"].flag(false) == Ok(true)) {
            return None;
        }
        let mut labels = BTreeSet::new();
        for (name, peer) in root["services"].entries() {
            if !joined(peer).is_disjoint(&networks) {
                let names = names_of(root, name, peer);
                let texts =
                    names.iter().filter_map(Node::as_text).filter(|text| !text.is_empty() && !text.contains('.'));
                labels.extend(texts.chain([name.as_str()]).map(dns_label));
            }
        }
        Some(Vec::from_iter(labels).join(", "))
    }

    /// Records who may connect to this service of the catalog. Returns the entry of its meta that enforces that.
    pub fn admit(&mut self, destination: &str, audience: Audience) -> Option<(&'static str, String)> {
        let networks = joined(self.service);
        // The members of an external network are those of other projects, too.
        let is_external = |name: &&str| self.project.root["networks"][*name]["external"].flag(false) != Ok(false);
        let is_open = audience == Audience::Everybody || networks.iter().any(is_external);
        if !is_open {
            for network in networks {
                let source = Some(identity_of(network));
                self.intentions.push(Intention { source, destination: destination.to_owned(), allows: true });
            }
        }
        self.intentions.push(Intention { source: None, destination: destination.to_owned(), allows: is_open });
        self.settings.separates_networks.then(|| ("mesh.intentions", quote("enforce")))
    }
}

pub(super) fn check(root: &Node, settings: &Settings, findings: &mut Findings) {
    let mut identities = BTreeSet::new();
    for (name, network) in root["networks"].entries() {
        if let Err(problem) = network["internal"].flag(false) {
            findings.errors.insert(problem);
        }
        if network["driver"].as_text().is_some_and(|driver| !["bridge", "overlay"].contains(&driver)) {
            findings.errors.insert(network["driver"].invalid("bridge or overlay"));
        }
        if !identities.insert(identity_of(name)) {
            findings.errors.insert(network.problem("its DNS name is also that of another network; rename one of them"));
        }
    }

    let mut earlier: Vec<(&String, BTreeSet<&str>)> = Vec::new();
    let mut apart = None;
    for (name, service) in root["services"].entries() {
        if service["network_mode"].is_set() {
            continue;
        }
        let joined = joined(service);
        for &network in &joined {
            if network != "default" && !root["networks"].entries().contains_key(network) {
                let message = format!("network `{network}` is not in `networks`");
                findings.errors.insert(service["networks"].problem(message));
            }
        }
        // The warning names the first two services that share no network.
        if apart.is_none()
            && let Some((other, _)) = earlier.iter().find(|(_, networks)| networks.is_disjoint(&joined))
        {
            apart = Some((*other, name));
        }
        earlier.push((name, joined));
    }
    if let Some((first, second)) = apart
        && !settings.separates_networks
    {
        findings.warn(&root["networks"], format!("the networks do not stay separate: `{first}` can reach `{second}`"));
    }
}

/// A name is one service of the catalog in all networks, whereas Docker has it once in each.
pub(super) fn check_shared_names(root: &Node, services: &[Service], findings: &mut Findings) {
    let mut first_users: BTreeMap<&str, &str> = BTreeMap::new();
    for service in services {
        let node = &root["services"][&service.name];
        for name in service.intentions.iter().map(|intention| intention.destination.as_str()) {
            let other = *first_users.entry(name).or_insert(&service.name);
            let own_networks = joined(node);
            let other_networks = joined(&root["services"][other]);
            if own_networks != other_networks {
                let is_apart = own_networks.is_disjoint(&other_networks);
                let list = if is_apart { &mut findings.errors } else { &mut findings.warnings };
                list.insert(node.problem(format!(
                    "`{other}` is also called `{name}`, so the networks of either reach both; rename one of them"
                )));
            }
        }
    }
}

/// Docker keeps `a_b` and `a-b` apart, whereas here both services would get the calls for either.
pub(super) fn check_spellings(root: &Node, services: &[Service], findings: &mut Findings) {
    let mut first_uses: BTreeMap<String, (&String, &String)> = BTreeMap::new();
    for service in services {
        for name in service.names.iter().filter(|name| !name.contains('.')) {
            let (other, spelling) = *first_uses.entry(dns_label(name)).or_insert((&service.name, name));
            let is_shared = service.names.iter().any(|own| own.eq_ignore_ascii_case(spelling));
            if *other != service.name && !is_shared {
                let message =
                    format!("`{name}` has the same DNS name as `{spelling}` of `{other}`; rename one of them");
                findings.errors.insert(root["services"][&service.name].problem(message));
            }
        }
    }
}

/// Wherever the file gives the service a name, by which others may call it.
pub(super) fn names_of(root: &Node, name: &str, service: &Node) -> Vec<Node> {
    let mut names = vec![service.with_text(name), service["container_name"].clone(), service["hostname"].clone()];
    for network in service["networks"].entries().values() {
        names.extend_from_slice(network["aliases"].items());
    }
    for link in root["services"].entries().values().flat_map(|other| other["links"].items()) {
        if let Some((linked, alias)) = link.as_text().and_then(|text| text.split_once(':'))
            && linked == name
        {
            names.push(link.with_text(alias));
        }
    }
    names
}

fn joined(service: &Node) -> BTreeSet<&str> {
    let named: BTreeSet<&str> = service["networks"].entries().keys().map(String::as_str).collect();
    if named.is_empty() { ["default"].into() } else { named }
}

fn identity_of(network: &str) -> String {
    format!("{NETWORK_PREFIX}{}", dns_label(network))
}

//! The HTTP routes of one service: its tags and the instances behind each. Tags are transferred
//! unparsed, because agent and proxy may have different versions.

use crate::claim::refused_tag;
use crate::locality::PreferredBy;
use crate::overrides::Overrides;
use crate::route::{Route, TagProblem};
use crate::tag::{Excerpt, Tag};
use ipnet::IpNet;
use model::{NodeId, RoutedService};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTags {
    pub service: String,
    pub tags: BTreeMap<String, Vec<Instance>>,
    /// Clients that the service accepts, whatever the route; empty for all.
    #[serde(default, with = "as_text")]
    pub allow: Vec<IpNet>,
    /// For each instance, a text that all nodes know and clients do not. Only if a tag asks for sticky cookies.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub sticky_salts: BTreeMap<SocketAddr, String>,
    /// The override commands that have changed `tags`, by the name of the route. They are only displayed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub overrides: BTreeMap<String, Vec<String>>,
    /// Set while the service is scaled to zero: how long a request waits for an instance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wake_timeout: Option<std::time::Duration>,
    /// The instances with `mesh.node = "prefer"`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub preferred: BTreeMap<SocketAddr, PreferredBy>,
    /// The tags of which no instance has served yet. They take no request from another route.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub starting: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Instance {
    pub address: SocketAddr,
    /// Weight among the service's instances; 0 for no requests.
    pub weight: u16,
}

/// A tag of an instance.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    pub tag: String,
    /// `None` if the instance takes no requests.
    pub instance: Option<Instance>,
    /// All tags of the instance.
    pub labels: Vec<String>,
    pub is_starting: bool,
}

impl ServiceTags {
    /// Collects a service's HTTP routes; `None` if it has none. Instances that take no new requests are
    /// omitted, but not their tags. So are instances on loopback, unless they run on `loopback_node`: the ingress's
    /// own node, if loopback is its only address.
    pub fn of(
        name: &str,
        service: Option<&RoutedService>,
        overrides: &Overrides,
        loopback_node: Option<NodeId>,
    ) -> Option<Self> {
        // Collect the tags of the instances, and those that the service keeps without one.
        let instances = service.into_iter().flat_map(|service| &service.instances);
        let mut entries: Vec<Entry> = instances.flat_map(|instance| entries(instance, loopback_node)).collect();
        let standby = service.and_then(RoutedService::standby);
        let without_instance = service.map(RoutedService::tags_without_instance).unwrap_or_default();
        for tag in without_instance.iter().filter(|tag| is_relevant(tag)) {
            let tag = if standby.is_some() { tag.trim().to_owned() } else { without_redirect(tag) };
            entries.push(Entry { tag, instance: None, labels: without_instance.to_vec(), is_starting: false });
        }
        let overrides = overrides.apply(name, &mut entries);
        if entries.is_empty() {
            return None;
        }

        let starting = starting_tags(&entries);
        let mut tags: BTreeMap<String, Vec<Instance>> = BTreeMap::new();
        for Entry { tag, instance, .. } in entries {
            tags.entry(tag).or_default().extend(instance);
        }
        let mut sticky_salts = BTreeMap::new();
        if let Some(service) = service
            && tags.keys().any(|tag| tag.contains("sticky="))
        {
            for instance in service.instances.iter().filter(|instance| instance.is_active()) {
                sticky_salts.insert(SocketAddr::new(instance.address, instance.port), instance.alloc_id.to_string());
            }
        }
        Some(Self {
            service: name.to_owned(),
            tags,
            allow: service.map(RoutedService::balancing).unwrap_or_default().allow,
            sticky_salts,
            overrides,
            wake_timeout: standby.map(|standby| standby.wake_timeout),
            preferred: BTreeMap::new(),
            starting,
        })
    }

    /// The same routes, for the ingress of one node.
    pub fn on_node(mut self, node: NodeId, service: Option<&RoutedService>) -> Self {
        for instance in service.into_iter().flat_map(|service| &service.instances).filter(|one| one.is_active()) {
            if let Some(preferred_by) = PreferredBy::of(instance, node) {
                self.preferred.insert(SocketAddr::new(instance.address, instance.port), preferred_by);
            }
        }
        self
    }

    /// The value of the sticky cookie for an instance, which is the same on all nodes. Without the salt, clients could
    /// find the address by trying all private ones.
    pub(crate) fn sticky_id(&self, address: SocketAddr) -> u64 {
        let salt = self.sticky_salts.get(&address).map(String::as_str).unwrap_or_default();
        let digest = Sha256::digest(format!("{salt}\0{}\0{address}", self.service));
        digest.iter().take(8).fold(0, |id, byte| id << 8 | u64::from(*byte))
    }

    /// Problems of tags that need a port or an `auth` scheme that this node's settings lack.
    pub fn node_problems(
        &self,
        has_tls: bool,
        tcp_ports: &[u16],
        has_scheme: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = (Excerpt, TagProblem)> {
        self.tags.keys().filter_map(move |tag| {
            let route = Route::parse(tag)?.ok()?;
            let unknown = route.rules.ok()?.auth.filter(|scheme| !has_scheme(scheme));
            let problem = match unknown {
                Some(scheme) => TagProblem::NoScheme(Excerpt::of(&scheme)),
                None if !route.is_passthrough => return None,
                None => match route.host.strip_prefix(':') {
                    Some(port) if !tcp_ports.iter().any(|own| own.to_string() == port) => TagProblem::NotListening,
                    None if !has_tls => TagProblem::NoTls,
                    _ => return None,
                },
            };
            Some((Excerpt::of(tag), problem))
        })
    }

    /// Problems of all tags that are not served as written.
    pub fn problems(&self) -> impl Iterator<Item = (Excerpt, TagProblem)> {
        self.tags.keys().filter_map(|tag| {
            if let Some(tag) = refused_tag(tag) {
                return Some((Excerpt::of(tag), TagProblem::Refused));
            }
            let problem = match Route::parse(tag)? {
                Ok(route) => route.rules.err()?,
                Err(problem) => problem,
            };
            Some((Excerpt::of(tag), problem))
        })
    }
}

/// The tags of which all entries are starting.
fn starting_tags(entries: &[Entry]) -> BTreeSet<String> {
    let mut starting: BTreeSet<String> =
        entries.iter().filter(|entry| entry.is_starting).map(|entry| entry.tag.clone()).collect();
    for entry in entries.iter().filter(|entry| !entry.is_starting) {
        starting.remove(&entry.tag);
    }
    starting
}

fn entries(instance: &model::Instance, loopback_node: Option<NodeId>) -> impl Iterator<Item = Entry> {
    let address = SocketAddr::new(instance.address, instance.port);
    // A loopback address is reachable only on its own node.
    let is_foreign_loopback = instance.address.is_loopback() && loopback_node != Some(instance.node_id);
    let has_address = !instance.address.is_unspecified() && !is_foreign_loopback;
    let is_routable = instance.is_active() && instance.port != 0 && has_address;
    let tags = instance.tags.iter().filter(|tag| is_relevant(tag));
    // A repeated tag does not increase the instance's share.
    let tags: BTreeSet<String> = tags.map(|tag| expand_datacenter(tag.trim(), &instance.datacenter)).collect();
    tags.into_iter().map(move |tag| Entry {
        tag,
        instance: is_routable.then_some(Instance { address, weight: instance.weight }),
        labels: instance.tags.clone(),
        is_starting: instance.balancing.is_starting,
    })
}

/// Refused tags make no route, and are kept only to be reported.
fn is_relevant(tag: &str) -> bool {
    Tag::parse(tag).is_some_and(|tag| tag.is_for_ingress()) || refused_tag(tag).is_some()
}

/// A held route only keeps its place. As a redirect, it would go on taking the requests of services that share it.
fn without_redirect(tag: &str) -> String {
    tag.split_whitespace().filter(|word| !word.starts_with("redirect=")).collect::<Vec<_>>().join(" ")
}

/// Replaces fabio's variables `$DC` and `${DC}` in hosts and paths.
pub fn expand_datacenter(tag: &str, datacenter: &str) -> String {
    match tag.split_once(char::is_whitespace) {
        None => tag.replace("${DC}", datacenter).replace("$DC", datacenter),
        Some((target, options)) => format!("{} {options}", expand_datacenter(target, datacenter)),
    }
}

/// Serializes ranges as text. An invalid one makes the whole message invalid: ignoring it could allow every client.
mod as_text {
    use ipnet::IpNet;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub fn serialize<S: Serializer>(ranges: &[IpNet], to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(ranges.iter().map(ToString::to_string))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<IpNet>, D::Error> {
        let texts = Vec::<String>::deserialize(from)?;
        texts.iter().map(|text| text.parse().map_err(D::Error::custom)).collect()
    }
}

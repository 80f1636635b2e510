//! The labels at the end of a name that say where to look: a datacenter, a namespace and Consul's admin partition.
//!
//! ```text
//! dc1    dc1.dc    dev.ns    default.ap     each at most once, in any order
//! eu.peer                                   another region, in place of a datacenter
//! dev.dc1                                   Consul's older notation for a namespace
//! ```

use crate::imports::Remote;
use crate::zone::Zone;
use model::namespace;

/// The only admin partition of a cluster.
const PARTITION: &str = "default";

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Locality<'a> {
    pub datacenter: Option<&'a str>,
    /// Whether `datacenter` was given as a region.
    is_peer: bool,
    namespace: Option<&'a str>,
    has_partition: bool,
}

/// All ways to split a name into its front and a locality, the shortest locality first. There is rarely more than one
/// that makes sense, but a datacenter may be called `node` or `ns`.
pub(super) fn splits<'a>(labels: &'a [&'a str], zone: &Zone) -> Vec<(&'a [&'a str], Locality<'a>)> {
    let mut splits = vec![(labels, Locality::default())];
    let mut next = 0;
    while let Some(&(front, locality)) = splits.get(next) {
        splits.extend(locality.extensions(front, zone));
        next += 1;
    }
    if let [front @ .., namespace, datacenter] = labels
        && zone.has_namespace(namespace)
        && is_place(zone, datacenter)
    {
        let older =
            Locality { datacenter: Some(datacenter), namespace: Some(namespace), has_partition: true, is_peer: false };
        splits.push((front, older));
    }
    splits
}

impl<'a> Locality<'a> {
    /// The key of a service here.
    pub fn key(&self, service: &str, zone: &Zone) -> String {
        match self.namespace {
            Some(named) => namespace::key(named, service).into_owned(),
            None => zone.key_for_client(service),
        }
    }

    /// `None` if it is in this region.
    pub fn remote(&self, zone: &Zone) -> Option<Remote> {
        let name = self.datacenter?;
        if self.is_peer {
            return Some(Remote::Peer(name.to_owned()));
        }
        (!zone.names_datacenter(name)).then(|| Remote::Named(name.to_owned()))
    }

    /// Nodes and prepared queries exist only there.
    pub fn is_default_namespace(&self) -> bool {
        self.namespace.is_none_or(|name| name == namespace::DEFAULT)
    }

    /// Whether `marker` ends a part that this locality does not have yet.
    pub fn lacks(&self, marker: &str) -> bool {
        match marker {
            "dc" | "peer" => self.datacenter.is_none(),
            "ns" => self.namespace.is_none(),
            "ap" => !self.has_partition,
            _ => false,
        }
    }

    /// This locality with one further part from the end of `labels`.
    fn extensions(self, labels: &'a [&'a str], zone: &Zone) -> impl Iterator<Item = (&'a [&'a str], Self)> + use<'a> {
        let marked = match labels {
            [.., marker] if !self.lacks(marker) => None,
            [front @ .., name, "dc"] if is_place(zone, name) => Some((front, Self { datacenter: Some(name), ..self })),
            [front @ .., name, "peer"] if zone.names_region(name) => {
                Some((front, Self { datacenter: Some(name), is_peer: true, ..self }))
            }
            [front @ .., name, "ns"] if zone.has_namespace(name) => {
                Some((front, Self { namespace: Some(name), ..self }))
            }
            [front @ .., PARTITION, "ap"] => Some((front, Self { has_partition: true, ..self })),
            _ => None,
        };
        let bare = labels.split_last().filter(|(name, _)| self.datacenter.is_none() && is_place(zone, name));
        bare.map(|(name, front)| (front, Self { datacenter: Some(name), ..self })).into_iter().chain(marked)
    }
}

fn is_place(zone: &Zone, name: &str) -> bool {
    zone.names_datacenter(name) || zone.names_remote(name)
}

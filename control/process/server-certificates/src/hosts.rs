//! Which hosts need a certificate from a CA: those of the configuration and of the routes that no other one covers.

use super::store::{self, Source, item};
use catalog::Catalog;
use config::IssuedHosts;
use model::RoutingSnapshot;
use model::namespace::{self, DEFAULT};
use pki::SealKey;
use pki::external::leaf::Leaf;
use route_tags::{Route, ServiceTags};
use server_core::auth::variables;
use std::collections::{BTreeMap, BTreeSet};

/// A supplied certificate stops covering its hosts this many seconds before it expires, so that there is no gap.
const TAKEOVER_SECS: u64 = 3600;

/// The hosts that one CA is responsible for.
#[derive(Clone)]
pub(super) struct Selection {
    pub included: IssuedHosts,
    /// Those of a CA that takes precedence.
    pub excluded: Option<IssuedHosts>,
}

/// What the routes say about hosts.
#[derive(Default)]
pub(super) struct RoutedHosts {
    /// The namespace to which each host belongs, and whether that has an HTTP route for it.
    owners: BTreeMap<String, (String, bool)>,
}

/// The names in users' certificates, each with its namespace.
#[derive(Default)]
pub(super) struct SuppliedNames(pub BTreeSet<(String, String)>);

impl Selection {
    /// The hosts that need a certificate, those that the configuration names first.
    pub fn wanted(&self, routed: &RoutedHosts, supplied: &SuppliedNames) -> Vec<String> {
        let of_routes = routed.owners.iter().filter(|(_, (_, is_http))| *is_http).map(|(host, _)| host);
        // Without an HTTP route, no ingress listens.
        if of_routes.clone().next().is_none() {
            return Vec::new();
        }

        let mut wanted = Vec::new();
        let mut seen = BTreeSet::new();
        for host in self.included.domains.iter().chain(of_routes) {
            let owner = routed.owners.get(host).map_or(DEFAULT, |(owner, _)| owner);
            let is_excluded = self.excluded.as_ref().is_some_and(|other| other.includes(host));
            if !self.included.includes(host) || is_excluded || supplied.covers(owner, host) {
                continue;
            }
            if seen.insert(host) {
                wanted.push(host.clone());
            }
        }
        wanted
    }
}

impl RoutedHosts {
    pub fn of(catalog: &Catalog, routing: &RoutingSnapshot) -> Self {
        let overrides = catalog.route_overrides(|_| true);
        let names: BTreeSet<&str> = routing.services.keys().map(String::as_str).chain(overrides.services()).collect();
        let mut hosts = Self::default();
        for name in names {
            let service = routing.services.get(name).map(|service| &**service);
            for tags in ServiceTags::of(name, service, &overrides, None).iter() {
                for tag in tags.tags.keys() {
                    hosts.add(name, tag);
                }
            }
        }
        hosts
    }

    /// A host belongs to `default` if that has a route for it, else to the first namespace in alphabetical order.
    pub fn add(&mut self, service: &str, tag: &str) {
        let Some(Ok(route)) = Route::parse(tag) else { return };
        let namespace = namespace::split(service).0;
        let is_http = !route.is_passthrough;
        let host = route.host.split(':').next().unwrap_or_default();
        let (owner, has_http) = self.owners.entry(host.to_owned()).or_insert_with(|| (namespace.to_owned(), false));
        if (namespace != DEFAULT, namespace) < (owner != DEFAULT, owner.as_str()) {
            *owner = namespace.to_owned();
            *has_http = false;
        }
        *has_http |= is_http && owner == namespace;
    }
}

impl SuppliedNames {
    pub fn of(catalog: &Catalog, seal: &SealKey, now: u64) -> Self {
        let mut names = BTreeSet::new();
        for (source, variable) in store::published(catalog) {
            if !matches!(source, Source::Variable | Source::VaultKv) {
                continue;
            }
            let items = variables::open(seal, &variable).unwrap_or_default();
            let Ok(leaf) = Leaf::from_pem(item(&items, "cert"), item(&items, "key")) else { continue };
            if leaf.is_valid_at(now) && leaf.is_valid_at(now + TAKEOVER_SECS) {
                names.extend(leaf.names.into_iter().map(|name| (variable.namespace.clone(), name)));
            }
        }
        Self(names)
    }

    fn covers(&self, owner: &str, host: &str) -> bool {
        if self.has_name(owner, host) {
            return true;
        }
        let Some((_, parent)) = host.split_once('.') else { return false };
        self.has_name(owner, &format!("*.{parent}"))
    }

    fn has_name(&self, owner: &str, name: &str) -> bool {
        self.0.contains(&(DEFAULT.to_owned(), name.to_owned())) || self.0.contains(&(owner.to_owned(), name.to_owned()))
    }
}

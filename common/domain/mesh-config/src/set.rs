//! All entries of a cluster, and what they say about a service.

use crate::entry::Entry;
use crate::error::EntryError;
use crate::kind::Kind;
use crate::protocol::Protocol;
use crate::request::Permissions;
use crate::spec::Spec;
use crate::spec::defaults::{Defaults, Settings, UpstreamSettings};
use crate::spec::exports::Exports;
use crate::spec::gateways::{IngressGateway, TerminatingGateway};
use crate::spec::intentions::{Intentions, SourceIntention};
use crate::spec::resolver::Resolver;
use crate::spec::router::Router;
use crate::spec::splitter::Splitter;
use crate::{ChainOptions, MtlsMode};
use model::{MeshScope, RoutedMesh};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The kinds that make up a discovery chain.
pub(crate) const CHAIN_KINDS: [Kind; 3] = [Kind::ServiceRouter, Kind::ServiceSplitter, Kind::ServiceResolver];

/// Cheap to clone. It is serialized as the list of its entries' stored texts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigEntries {
    by_kind: [Arc<BTreeMap<String, Arc<Entry>>>; Kind::ALL.len()],
}

/// Defines accessors for the typed form of an entry.
macro_rules! specs {
    ($($visibility:vis fn $name:ident -> $spec:ty: $kind:ident, $variant:ident;)*) => {
        $($visibility fn $name(&self, key: &str) -> Option<&$spec> {
            match self.get(Kind::$kind, key)?.spec() {
                Spec::$variant(spec) => Some(spec),
                _ => None,
            }
        })*
    };
}

impl ConfigEntries {
    /// Entries that this release cannot read are left out, and their errors returned.
    pub fn from_stored<'a>(texts: impl IntoIterator<Item = &'a str>) -> (Self, Vec<EntryError>) {
        let mut entries = Self::default();
        let errors = entries.insert_readable(texts.into_iter().map(Entry::from_stored));
        (entries, errors)
    }

    /// The entries that a node has, with the intentions of those destinations that have permissions.
    pub fn from_mesh(mesh: &RoutedMesh) -> (Self, Vec<EntryError>) {
        let (mut entries, mut errors) = Self::from_stored(mesh.entries.values().map(|entry| entry.body.as_str()));
        errors.extend(entries.add_permissions(mesh.intentions.values().map(|intention| {
            let source = intention.source.clone();
            let permissions = intention.permissions.clone();
            let source = SourceIntention { source, allow: intention.allow, permissions, ..SourceIntention::default() };
            (intention.destination.as_str(), source)
        })));
        (entries, errors)
    }

    /// Takes all intentions with their destinations, and keeps those of the destinations that have permissions.
    pub fn add_permissions<'a>(
        &mut self,
        all: impl IntoIterator<Item = (&'a str, SourceIntention)>,
    ) -> Vec<EntryError> {
        let mut by_destination: BTreeMap<&str, Vec<SourceIntention>> = BTreeMap::new();
        for (destination, source) in all {
            by_destination.entry(destination).or_default().push(source);
        }
        by_destination.retain(|_, sources| sources.iter().any(|source| !source.permissions.is_empty()));
        self.insert_readable(by_destination.into_iter().map(|(to, sources)| Entry::from_intentions(to, None, sources)))
    }

    pub fn is_empty(&self) -> bool {
        self.by_kind.iter().all(|entries| entries.is_empty())
    }

    pub fn get(&self, kind: Kind, key: &str) -> Option<&Entry> {
        self.by_kind[kind as usize].get(key).map(AsRef::as_ref)
    }

    specs! {
        pub fn ingress_gateway -> IngressGateway: IngressGateway, Ingress;
        pub fn terminating_gateway -> TerminatingGateway: TerminatingGateway, Terminating;
        pub(crate) fn router -> Router: ServiceRouter, Router;
        pub(crate) fn splitter -> Splitter: ServiceSplitter, Splitter;
        pub(crate) fn resolver -> Resolver: ServiceResolver, Resolver;
        pub(crate) fn exports -> Exports: ExportedServices, Exports;
        fn intentions -> Intentions: ServiceIntentions, Intentions;
        fn service_defaults -> Defaults: ServiceDefaults, Defaults;
        fn proxy_defaults -> Defaults: ProxyDefaults, Defaults;
    }

    pub fn protocol(&self, service: &str) -> Protocol {
        self.declared_protocol(service).unwrap_or_default()
    }

    /// A service that is only split has the protocol of the services that it is split into.
    pub fn declared_protocol(&self, service: &str) -> Option<Protocol> {
        let of_splits = self.splitter(service).and_then(|_| self.compile(service, &ChainOptions::default()).ok());
        of_splits.map(|compiled| compiled.protocol).or_else(|| self.default_protocol(service))
    }

    /// Whether connections need the mesh proxy even within a node, because the kernel cannot route or judge them.
    pub fn needs_proxy(&self, service: &str) -> bool {
        CHAIN_KINDS.iter().any(|kind| self.get(*kind, service).is_some()) || self.has_permissions(service)
    }

    pub fn proxied_services(&self) -> BTreeSet<&str> {
        let kinds = CHAIN_KINDS.into_iter().chain([Kind::ServiceIntentions]);
        kinds.flat_map(|kind| self.keys(kind)).filter(|service| self.needs_proxy(service)).collect()
    }

    /// What the `service-defaults` of a service ask for or, without a service, `proxy-defaults`.
    pub fn mtls_mode(&self, service: Option<&str>) -> Option<MtlsMode> {
        let of_cluster = self.global_defaults().and_then(Defaults::mtls_mode);
        let Some(service) = service else { return of_cluster };
        let own = self.service_defaults(service)?;
        let mode = own.mtls_mode()?;
        Some(of_cluster.filter(|_| own.is_mtls_mode_implied()).unwrap_or(mode))
    }

    pub fn mtls_modes(&self) -> impl Iterator<Item = (MeshScope, MtlsMode)> {
        let scopes = [None].into_iter().chain(self.keys(Kind::ServiceDefaults).map(Some));
        scopes.filter_map(|service| {
            let mode = self.mtls_mode(service)?;
            Some((service.map_or(MeshScope::Cluster, |key| MeshScope::Service(key.to_owned())), mode))
        })
    }

    pub fn upstream(&self, source: &str, destination: &str) -> UpstreamSettings {
        self.service_defaults(source).map(|defaults| defaults.upstream(source, destination)).unwrap_or_default()
    }

    /// How long the source waits for a connection to an instance of the destination.
    pub fn connect_timeout(&self, source: &str, destination: &str) -> Option<Duration> {
        self.upstream(source, destination).connect_timeout.or_else(|| self.resolver(destination)?.connect_timeout)
    }

    /// `None` if intentions decide about the source's connections as a whole.
    pub fn permissions(&self, source: &str, destination: &str) -> Option<&Permissions> {
        self.intentions(destination)?.permissions(source)
    }

    pub fn has_permissions(&self, destination: &str) -> bool {
        self.intentions(destination).is_some_and(Intentions::has_permissions)
    }

    pub fn ingress_gateways(&self) -> impl Iterator<Item = (&str, &IngressGateway)> {
        self.keys(Kind::IngressGateway).filter_map(|key| Some((key, self.ingress_gateway(key)?)))
    }

    pub fn terminating_gateways(&self) -> impl Iterator<Item = (&str, &TerminatingGateway)> {
        self.keys(Kind::TerminatingGateway).filter_map(|key| Some((key, self.terminating_gateway(key)?)))
    }

    /// The terminating gateways that lead to the service.
    pub fn gateways_of(&self, service: &str) -> Vec<&str> {
        self.terminating_gateways().filter_map(|(key, gateway)| gateway.link(service).map(|_| key)).collect()
    }

    pub fn local_request_timeout(&self, service: &str) -> Option<Duration> {
        self.setting(service, |settings| settings.local_request_timeout_ms)
    }

    pub fn local_idle_timeout(&self, service: &str) -> Option<Duration> {
        self.setting(service, |settings| settings.local_idle_timeout_ms)
    }

    pub fn local_connect_timeout(&self, service: &str) -> Option<Duration> {
        self.setting(service, |settings| settings.local_connect_timeout_ms)
    }

    pub fn max_inbound_connections(&self, service: &str) -> Option<u32> {
        self.setting(service, |settings| settings.max_inbound_connections)
    }

    /// As the service's defaults, or those of all proxies, have it.
    pub(crate) fn default_protocol(&self, service: &str) -> Option<Protocol> {
        self.setting(service, |settings| settings.protocol)
    }

    pub(crate) fn keys(&self, kind: Kind) -> impl Iterator<Item = &str> {
        self.by_kind[kind as usize].keys().map(String::as_str)
    }

    pub(crate) fn insert(&mut self, entry: Entry) {
        Arc::make_mut(&mut self.by_kind[entry.kind() as usize]).insert(entry.key().to_owned(), Arc::new(entry));
    }

    pub(crate) fn remove(&mut self, kind: Kind, key: &str) {
        Arc::make_mut(&mut self.by_kind[kind as usize]).remove(key);
    }

    fn insert_readable(&mut self, entries: impl Iterator<Item = Result<Entry, EntryError>>) -> Vec<EntryError> {
        let mut errors = Vec::new();
        for entry in entries {
            match entry {
                Ok(entry) => self.insert(entry),
                Err(error) => errors.push(error),
            }
        }
        errors
    }

    fn global_defaults(&self) -> Option<&Defaults> {
        self.proxy_defaults(Kind::ProxyDefaults.only_name()?)
    }

    fn setting<T>(&self, service: &str, get: impl Fn(&Settings) -> Option<T>) -> Option<T> {
        let own = self.service_defaults(service).and_then(|defaults| defaults.setting(&get));
        own.or_else(|| self.global_defaults()?.setting(&get))
    }
}

impl Serialize for ConfigEntries {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let all = self.by_kind.iter().flat_map(|entries| entries.values());
        all.map(|entry| entry.stored()).collect::<Vec<_>>().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ConfigEntries {
    /// A newer agent may know more kinds than the process that it talks to; that one serves the others.
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let texts = Vec::<String>::deserialize(deserializer)?;
        Ok(Self::from_stored(texts.iter().map(String::as_str)).0)
    }
}

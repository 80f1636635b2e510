//! Follows a service's router, splitters, redirects and failovers to its targets, within bounds of depth and size.

use super::{ChainOptions, Split, Target};
use crate::error::ChainError;
use crate::kind::Kind;
use crate::protocol::Protocol;
use crate::set::ConfigEntries;
use crate::spec::Reference;
use crate::spec::resolver::Resolver;
use crate::spec::router::RouteSpec;
use crate::spec::splitter::{Splitter, WEIGHT_TOTAL};
use crate::subset::Subset;
use model::namespace::split;
use std::collections::BTreeMap;

const DEPTH_MAX: usize = 16;
const TARGETS_MAX: usize = 256;
/// Nested splitters multiply, so a few small entries could otherwise make a huge chain.
const BYTES_MAX: usize = 1 << 20;

pub(crate) struct Compiled<'a> {
    pub protocol: Protocol,
    /// The protocol that the entries give, before the options.
    pub(super) declared_protocol: Protocol,
    /// About how much memory the chain takes.
    pub bytes: usize,
    pub(super) has_router: bool,
    has_resolver: bool,
    /// The last one has no spec, and takes all remaining requests.
    pub(super) routes: Vec<(Option<&'a RouteSpec>, Next)>,
    /// Flattened, by service.
    pub(super) splitters: BTreeMap<String, Vec<Split>>,
    pub(super) targets: Vec<Resolved<'a>>,
}

pub(super) enum Next {
    Splitter(String),
    Target(usize),
}

pub(super) struct Resolved<'a> {
    pub target: Target,
    pub resolver: Option<&'a Resolver>,
    /// Whether traffic goes to it directly, and not only on failover.
    pub is_primary: bool,
}

/// A target before redirects and default subsets are applied.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Address {
    service: String,
    subset: Option<String>,
    datacenter: Option<String>,
    /// Local entries do not apply to a service of another region.
    region: Option<String>,
}

struct Compiler<'a, 'b> {
    entries: &'a ConfigEntries,
    service: &'b str,
    options: &'b ChainOptions,
    protocol: Option<Protocol>,
    /// The services whose splitters are being flattened, outermost first.
    open_splitters: Vec<String>,
    indexes: BTreeMap<Address, usize>,
    compiled: Compiled<'a>,
}

impl ConfigEntries {
    pub(crate) fn compile(&self, service: &str, options: &ChainOptions) -> Result<Compiled<'_>, ChainError> {
        let compiled = Compiled {
            protocol: Protocol::Tcp,
            declared_protocol: Protocol::Tcp,
            bytes: 0,
            has_router: false,
            has_resolver: false,
            routes: Vec::new(),
            splitters: BTreeMap::new(),
            targets: Vec::new(),
        };
        let (open_splitters, indexes) = Default::default();
        Compiler { entries: self, service, options, protocol: None, open_splitters, indexes, compiled }.run()
    }
}

impl Compiled<'_> {
    pub(super) fn is_default(&self) -> bool {
        !self.has_router && self.splitters.is_empty() && !self.has_resolver
    }

    pub(super) fn splits(&self, next: &Next) -> Vec<Split> {
        match next {
            Next::Splitter(service) => self.splitters.get(service).cloned().unwrap_or_default(),
            Next::Target(target) => vec![Split { weight: WEIGHT_TOTAL, target: *target, ..Split::default() }],
        }
    }
}

impl<'a> Compiler<'a, '_> {
    fn run(mut self) -> Result<Compiled<'a>, ChainError> {
        let own = Address { service: self.service.to_owned(), subset: None, datacenter: None, region: None };
        let router = self.entries.router(self.service).filter(|_| self.looks_at_requests());
        if let Some(router) = router {
            self.compiled.has_router = true;
            self.record_protocol(self.service, "")?;
            self.charge(self.entries.get(Kind::ServiceRouter, self.service).map_or(0, |entry| entry.stored().len()))?;
            for (index, route) in router.routes.iter().enumerate() {
                let origin = format!("service-router {:?}, Routes[{index}].Destination", self.service);
                self.add_route(Some(route), own.rewritten(&route.destination.to), &origin)?;
            }
        }
        self.add_route(None, own, &format!("service {:?}", self.service))?;
        let declared_protocol = self.protocol.unwrap_or_default();
        if !declared_protocol.is_http() && (self.compiled.has_router || !self.compiled.splitters.is_empty()) {
            return Err(ChainError::NotHttp { chain: self.service.to_owned() });
        }
        Ok(Compiled {
            protocol: self.options.protocol.unwrap_or(declared_protocol),
            declared_protocol,
            ..self.compiled
        })
    }

    fn looks_at_requests(&self) -> bool {
        self.options.protocol.is_none_or(Protocol::is_http)
    }

    fn add_route(&mut self, spec: Option<&'a RouteSpec>, to: Address, origin: &str) -> Result<(), ChainError> {
        let next = self.follow(to, origin)?;
        self.charge(size_of::<super::Route>() + self.compiled.splits(&next).iter().map(bytes_of).sum::<usize>())?;
        self.compiled.routes.push((spec, next));
        Ok(())
    }

    /// `origin` names the field that leads here, for errors. A reference to a subset bypasses the service's splitter.
    fn follow(&mut self, to: Address, origin: &str) -> Result<Next, ChainError> {
        match self.entries.splitter(&to.service).filter(|_| to.subset.is_none() && self.looks_at_requests()) {
            Some(splitter) => self.flatten(&to, splitter, origin).map(|()| Next::Splitter(to.service)),
            None => self.primary_target(to, origin).map(Next::Target),
        }
    }

    fn flatten(&mut self, own: &Address, splitter: &Splitter, origin: &str) -> Result<(), ChainError> {
        if self.compiled.splitters.contains_key(&own.service) {
            return Ok(());
        }
        let is_circular = self.open_splitters.contains(&own.service);
        self.open_splitters.push(own.service.clone());
        if is_circular {
            return Err(ChainError::CircularSplit { origin: origin.to_owned(), path: self.open_splitters.clone() });
        }
        self.limit(self.open_splitters.len(), DEPTH_MAX, "nested splitters")?;
        let mut flat = Vec::new();
        for (index, spec) in splitter.splits.iter().enumerate() {
            let origin = format!("service-splitter {:?}, Splits[{index}]", own.service);
            let to = own.rewritten(&spec.to);
            let next = if to.service == own.service {
                Next::Target(self.primary_target(to, &origin)?)
            } else {
                self.follow(to, &origin)?
            };
            for inner in self.compiled.splits(&next) {
                let split = Split {
                    weight: (spec.weight * inner.weight + WEIGHT_TOTAL / 2) / WEIGHT_TOTAL,
                    target: inner.target,
                    request_headers: spec.request_headers.merged(&inner.request_headers),
                    response_headers: spec.response_headers.merged(&inner.response_headers),
                };
                self.charge(bytes_of(&split))?;
                flat.push(split);
            }
        }
        self.open_splitters.pop();
        self.compiled.splitters.insert(own.service.clone(), flat);
        Ok(())
    }

    fn primary_target(&mut self, to: Address, origin: &str) -> Result<usize, ChainError> {
        let mut address = self.resolve(to, origin)?;
        let (key, references) = failover_of(self.entries, &address).unwrap_or_default();
        let origin = format!("service-resolver {:?}, Failover.{key}", address.service);
        // A target spans all datacenters, which would leave nothing to fail over to.
        if references.iter().any(|reference| reference.datacenter.is_some()) && !self.options.datacenter.is_empty() {
            address.datacenter.get_or_insert_with(|| self.options.datacenter.clone());
        }
        let index = self.target(&address)?;
        if std::mem::replace(&mut self.compiled.targets[index].is_primary, true) {
            return Ok(index);
        }
        for reference in references {
            let other = address.rewritten(&reference);
            if other != address {
                let other = self.resolve(other, &origin)?;
                let other = self.target(&other)?;
                self.charge(size_of::<Target>())?;
                self.compiled.targets[index].target.failover.push(other);
            }
        }
        Ok(index)
    }

    /// Applies redirects and default subsets.
    fn resolve(&mut self, mut address: Address, origin: &str) -> Result<Address, ChainError> {
        let mut visited = Vec::new();
        let mut origin = origin.to_owned();
        loop {
            if address.region.is_some() {
                return Ok(address);
            }
            self.record_protocol(&address.service, &origin)?;
            let is_circular = visited.contains(&address);
            visited.push(address.clone());
            if is_circular {
                return Err(ChainError::CircularRedirect {
                    origin,
                    path: visited.iter().map(Address::label).collect(),
                });
            }
            self.limit(visited.len(), DEPTH_MAX, "redirects")?;
            let resolver = self.entries.resolver(&address.service);
            self.compiled.has_resolver |= resolver.is_some();
            let redirected = resolver.and_then(|one| Some(address.rewritten(one.redirect.as_ref()?)));
            if let Some(redirected) = redirected.filter(|redirected| *redirected != address) {
                origin = format!("service-resolver {:?}, Redirect", address.service);
                address = redirected;
                continue;
            }
            let subset = address.subset.or_else(|| resolver?.default_subset.clone());
            return match subset {
                Some(subset) if resolver.is_none_or(|resolver| !resolver.subsets.contains_key(&subset)) => {
                    Err(ChainError::MissingSubset { origin, service: address.service, subset })
                }
                subset => Ok(Address { subset, ..address }),
            };
        }
    }

    /// The index of a resolved address among the targets.
    fn target(&mut self, address: &Address) -> Result<usize, ChainError> {
        if let Some(index) = self.indexes.get(address) {
            return Ok(*index);
        }
        let index = self.compiled.targets.len();
        self.limit(index + 1, TARGETS_MAX, "targets")?;
        let resolver = self.entries.resolver(&address.service);
        let subset = address.subset.as_ref().and_then(|name| {
            let spec = resolver?.subsets.get(name)?;
            Some(Subset { name: name.clone(), filter: spec.filter.clone(), only_passing: spec.only_passing })
        });
        let target = Target {
            id: address.id(&self.options.datacenter),
            service: address.service.clone(),
            subset,
            datacenter: address.datacenter.clone(),
            region: address.region.clone(),
            connect_timeout: self.options.connect_timeout.or_else(|| resolver?.connect_timeout),
            load_balancer: resolver.map(Resolver::load_balancer).unwrap_or_default(),
            failover: Vec::new(),
        };
        let filter_bytes = target.subset.as_ref().map_or(0, |subset| subset.filter.len());
        self.charge(size_of::<Target>() + filter_bytes + resolver.map_or(0, Resolver::load_balancer_bytes))?;
        self.compiled.targets.push(Resolved { target, resolver, is_primary: false });
        self.indexes.insert(address.clone(), index);
        Ok(index)
    }

    fn record_protocol(&mut self, service: &str, origin: &str) -> Result<(), ChainError> {
        let found = self.entries.default_protocol(service).unwrap_or_default();
        let expected = *self.protocol.get_or_insert(found);
        if found == expected {
            return Ok(());
        }
        let origin = origin.to_owned();
        let chain = self.service.to_owned();
        let service = service.to_owned();
        Err(ChainError::InconsistentProtocols { origin, chain, service, found, expected })
    }

    fn charge(&mut self, bytes: usize) -> Result<(), ChainError> {
        self.compiled.bytes += bytes;
        self.limit(self.compiled.bytes, BYTES_MAX, "bytes")
    }

    fn limit(&self, used: usize, max: usize, what: &'static str) -> Result<(), ChainError> {
        if used <= max { Ok(()) } else { Err(ChainError::TooLarge { chain: self.service.to_owned(), max, what }) }
    }
}

/// The key and the destinations of the `Failover` that applies to an address: its subset's, or else that for `*`.
fn failover_of<'a>(entries: &'a ConfigEntries, address: &Address) -> Option<(&'a str, Vec<Reference>)> {
    if address.region.is_some() {
        return None;
    }
    let by_subset = &entries.resolver(&address.service)?.failover;
    let subset = address.subset.as_deref().unwrap_or("*");
    let (key, failover) = by_subset.get_key_value(subset).or_else(|| by_subset.get_key_value("*"))?;
    Some((key, failover.references()))
}

impl Address {
    /// A subset belongs to its service, so a reference to another service drops it.
    fn rewritten(&self, reference: &Reference) -> Self {
        let service = reference.service_key(&self.service);
        if reference.peer.is_some() {
            return Self { service, subset: None, datacenter: None, region: reference.peer.clone() };
        }
        let kept_subset = self.subset.clone().filter(|_| service == self.service);
        Self {
            service,
            subset: reference.service_subset.clone().or(kept_subset),
            datacenter: reference.datacenter.clone().or_else(|| self.datacenter.clone()),
            region: None,
        }
    }

    fn id(&self, local_datacenter: &str) -> String {
        let (namespace, name) = split(&self.service);
        if let Some(region) = &self.region {
            return format!("{name}.{namespace}.external.{region}");
        }
        let datacenter = self.datacenter.as_deref().unwrap_or(local_datacenter);
        let parts = [self.subset.as_deref().unwrap_or_default(), name, namespace, datacenter];
        parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(".")
    }

    fn label(&self) -> String {
        self.id("")
    }
}

fn bytes_of(split: &Split) -> usize {
    size_of::<Split>() + split.request_headers.bytes() + split.response_headers.bytes()
}

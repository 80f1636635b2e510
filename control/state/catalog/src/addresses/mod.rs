//! Address pools, and which services have their addresses.
//!
//! A service keeps an address while a tag of its job or of one of its instances asks for it. A stopped job still asks,
//! so it finds its addresses again until it is purged.

mod assign;
mod pool_error;
mod pools;

use crate::features;
use crate::{ApplyContext, Catalog};
use assign::{Request, assign};
use cluster_state::{CatalogImage, Refusal, Table};
use imbl::OrdMap;
use model::interpolation::has_references;
use model::{Addresses, AllocId, Instance, Job, JobId, NodeId, TaskGroup, namespace};
use route_tags::pools::AddressRequest;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

#[derive(Clone, Debug, Default)]
pub(crate) struct AddressBook {
    current: Arc<Addresses>,
    /// Derived. Has no empty sets.
    requests: OrdMap<Requester, BTreeSet<Request>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Requester {
    Job(JobId),
    /// The instances of an allocation or registration.
    Instances(AllocId),
}

impl AddressBook {
    pub(crate) fn take_from(image: &mut CatalogImage) -> Self {
        Self { current: Arc::new(std::mem::take(&mut image.addresses)), requests: OrdMap::new() }
    }

    /// Records what these instances ask for. Returns whether that has changed.
    pub(crate) fn record_instances(&mut self, id: AllocId, instances: &[Instance]) -> bool {
        let requests = instances.iter().flat_map(|instance| requests_of(&instance.service, &instance.tags));
        self.record(Requester::Instances(id), requests.collect())
    }

    fn record(&mut self, requester: Requester, requests: BTreeSet<Request>) -> bool {
        if self.requests.get(&requester).map_or(requests.is_empty(), |before| *before == requests) {
            return false;
        }
        if requests.is_empty() {
            self.requests.remove(&requester);
        } else {
            self.requests.insert(requester, requests);
        }
        true
    }

    fn all_requests(&self) -> BTreeSet<&Request> {
        self.requests.values().flatten().collect()
    }
}

impl Catalog {
    pub fn addresses(&self) -> &Arc<Addresses> {
        &self.addresses.current
    }

    /// For each pool, the ids and names of the nodes that may announce it and are not down.
    pub fn nodes_of_pools(&self) -> BTreeMap<String, Vec<(NodeId, String)>> {
        let mut members: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for pool in self.addresses().pools.values() {
            let running = self.nodes.iter().filter(|node| node.status.is_reachable());
            let allowed = running.filter(|node| pool.allows_node(&crate::routing::routed_node(node)));
            members.insert(pool.name.clone(), allowed.map(|node| (node.id, node.name.clone())).collect());
        }
        members
    }

    /// Refuses a job that would not get an address that it asks for.
    pub(crate) fn check_addresses_of_job(&self, job: &Job) -> Result<(), Refusal> {
        if self.feature_level < features::ADDRESS_POOLS {
            return Ok(());
        }
        let own = declared_requests(job);
        if own.is_empty() {
            return Ok(());
        }

        // Try the assignment on a copy. Unmet requests of others are no reason to refuse this job.
        let mut trial = self.addresses.clone();
        trial.record(Requester::Job(job.id.clone()), own.clone());
        let (_, unmet) = assign(&trial.current, &trial.all_requests());
        match unmet.into_iter().find(|(request, _)| own.contains(*request)) {
            Some((request, reason)) => {
                let service = namespace::split(&request.service).1;
                Err(Refusal::JobInvalid { id: job.id.clone(), reason: format!("service `{service}`: {reason}") })
            }
            None => Ok(()),
        }
    }

    /// Brings a job's addresses up to date after it has changed or been removed.
    pub(crate) fn update_addresses_of_job(&mut self, at: ApplyContext, id: &JobId) {
        let requests = self.jobs.get(id).map(|job| declared_requests(job)).unwrap_or_default();
        if self.addresses.record(Requester::Job(id.clone()), requests) {
            self.assign_addresses(at);
        }
    }

    pub(crate) fn restore_address_requests(&mut self) {
        for job in self.jobs.iter() {
            self.addresses.record(Requester::Job(job.id.clone()), declared_requests(job));
        }
    }

    /// Frees the addresses that nobody asks for, and assigns what is missing.
    pub(crate) fn assign_addresses(&mut self, at: ApplyContext) {
        if self.addresses.current.pools.is_empty() {
            return;
        }
        let (assigned, _) = assign(&self.addresses.current, &self.addresses.all_requests());
        self.store_addresses(at, assigned);
    }

    /// Repeats the assignments that were made since `before`, preferring those of a lost cluster.
    pub(crate) fn adopt_pool_addresses(
        &mut self,
        at: ApplyContext,
        before: &Addresses,
        former: &BTreeMap<IpAddr, BTreeSet<String>>,
    ) {
        // A service gets its former address back if that is free, and it had none of that family from the pool.
        let mut preferred = before.clone();
        for (address, services) in former {
            let Some(pool) = before.pool_of(*address) else { continue };
            let lacks_address = |service: &&String| {
                pool.allows_namespace(namespace::split(service).0)
                    && !before.of_service(service, pool).any(|own| own.is_ipv4() == address.is_ipv4())
            };
            let services = services.iter().filter(lacks_address).cloned().collect();
            preferred.assigned.entry(*address).or_insert(services);
        }

        let (assigned, _) = assign(&preferred, &self.addresses.all_requests());
        self.store_addresses(at, assigned);
    }

    fn store_addresses(&mut self, at: ApplyContext, addresses: Addresses) {
        if addresses != *self.addresses.current {
            self.addresses.current = Arc::new(addresses);
            self.indexes.touch_routed(Table::Cluster, at);
        }
    }
}

/// Leaves out names and tags with references, which only an instance resolves.
fn declared_requests(job: &Job) -> BTreeSet<Request> {
    let mut requests = BTreeSet::new();
    for service in job.groups.iter().flat_map(TaskGroup::all_services) {
        if !has_references(&service.name) {
            let tags = service.tags.iter().chain(service.canary_tags.iter().flatten());
            let name = namespace::key(job.id.namespace(), &service.name);
            requests.extend(requests_of(&name, tags.filter(|tag| !has_references(tag))));
        }
    }
    requests
}

fn requests_of<'a>(service: &str, tags: impl IntoIterator<Item = &'a String>) -> impl Iterator<Item = Request> {
    let wanted = tags.into_iter().filter_map(|tag| AddressRequest::of(tag));
    wanted.map(|wanted| Request { wanted, service: service.to_owned() })
}

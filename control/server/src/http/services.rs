//! Services and their instances.

use super::allocs::find_alloc;
use super::answer::{Answer, HttpError, json, matching, show};
use super::identifiers::Name;
use super::options::{EVERYWHERE, Options};
use crate::raft::replica::ServerState;
use crate::state::watch::Topic;
use acl::{Ask, Capability, Verb};
use axum::extract::{Path, State};
use model::{Health, Instance, Table, namespace};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Whether the instance is listed. As in Nomad and Consul, one that is about to stop is not, so that clients leave it in
/// time.
pub(super) fn is_registered(instance: &&Instance) -> bool {
    !instance.draining
}

/// The tags of each service, and the worst health of its instances.
type Services<'a> = BTreeMap<&'a str, (BTreeSet<String>, Health)>;

/// The services by namespace. A filter applies to each service, not to namespaces.
pub(super) async fn list(State(member): Shared, mut options: Options) -> Answer {
    let filter = options.filter.take();
    show(&member, &options, &[Table::Services], |catalog| {
        let reach = options.reach(catalog, Capability::ReadJob)?;
        let mut all: BTreeMap<&str, Services<'_>> = BTreeMap::new();
        for instance in catalog.instances().filter(is_registered) {
            let (namespace, name) = namespace::split(&instance.service);
            let ask = Ask::Service { namespace, name: &instance.service, verb: Verb::Read };
            if (options.namespace() == EVERYWHERE || reach.has(namespace)) && options.may(ask) {
                let service = all.entry(namespace).or_default().entry(name);
                let (tags, worst) = service.or_insert_with(|| (BTreeSet::new(), Health::Passing));
                tags.extend(instance.tags.iter().cloned());
                *worst = instance.health.max(*worst);
            }
        }
        // Clients expect an entry for the requested namespace, even if it is empty.
        if options.namespace() != EVERYWHERE {
            all.entry(options.namespace()).or_default();
        }
        let stub = |(name, (tags, worst)): (&str, (BTreeSet<String>, Health))| nomad_api::ServiceStub {
            service_name: name.to_owned(),
            tags: tags.into_iter().collect(),
            mesh_status: worst.as_str().to_owned(),
        };
        let of_namespace = |(namespace, services): (&str, Services<'_>)| {
            let services = matching(filter.as_ref(), services.into_iter().map(stub), Clone::clone)?;
            Ok(nomad_api::ServiceRegistrationListStub { namespace: namespace.to_owned(), services })
        };
        let listed = all.into_iter().map(of_namespace).collect::<Result<Vec<_>, HttpError>>()?;
        let is_asked_for = |one: &nomad_api::ServiceRegistrationListStub| one.namespace == options.namespace();
        Ok(listed.into_iter().filter(|one| !one.services.is_empty() || is_asked_for(one)).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn read(State(member): Shared, Path(name): Path<Name>, options: Options) -> Answer {
    let name = options.key(&name);
    let choice = options.get("choose").map(Choice::read).transpose()?;
    let catalog =
        options.settle_by(&member, vec![Topic::service(&name)], |catalog| catalog.service_index(&name)).await?;
    let mut instances: Vec<&Instance> = catalog.instances_of_service(&name).filter(is_registered).collect();
    choice.iter().for_each(|choice| choice.make(&mut instances));
    Ok(json(&member, &options, catalog.service_index(&name), &registrations(instances)))
}

fn registrations<'a>(instances: impl IntoIterator<Item = &'a Instance>) -> Vec<nomad_api::ServiceRegistration<'a>> {
    instances.into_iter().filter(is_registered).map(nomad_api::ServiceRegistration::from).collect()
}

/// `?choose=2|key`: requests with the same key get the same instances, as long as these exist.
struct Choice {
    count: usize,
    key: String,
}

impl Choice {
    fn read(text: &str) -> Result<Self, HttpError> {
        let read = text
            .split_once('|')
            .and_then(|(count, key)| Some(Self { count: count.parse().ok()?, key: key.to_owned() }));
        read.ok_or_else(|| HttpError::bad_request(format!("choose: `{text}` is no number and key; write it as 2|key")))
    }

    /// Chooses by rendezvous hashing: the rank of an instance for a key does not depend on the other instances.
    fn make(&self, instances: &mut Vec<&Instance>) {
        instances.sort_by_cached_key(|instance| pki::sha256(format!("{}\0{}", self.key, instance.id()).as_bytes()));
        instances.truncate(self.count);
    }
}

pub(super) async fn of_job(State(member): Shared, Path(id): Path<Name>, options: Options) -> Answer {
    let catalog = options.settle(&member, &[Table::Services]).await?;
    let job = super::jobs::find(&catalog, &options, &id)?;
    let instances = catalog.allocs_of_job(&job.id).flat_map(|alloc| catalog.instances_of_alloc(alloc.id));
    Ok(json(&member, &options, catalog.table_index(Table::Services), &registrations(instances)))
}

pub(super) async fn of_alloc(State(member): Shared, Path(id): Path<String>, options: Options) -> Answer {
    let catalog = options.settle(&member, &[Table::Services]).await?;
    let instances = catalog.instances_of_alloc(find_alloc(&catalog, &id)?.id);
    Ok(json(&member, &options, catalog.table_index(Table::Services), &registrations(instances)))
}

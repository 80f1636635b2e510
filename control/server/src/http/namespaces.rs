//! Namespaces under Nomad's routes.

use super::answer::{Answer, HttpError, json, show};
use super::body::Whole;
use super::options::Options;
use super::scheduler::change_settings;
use super::store::cas;
use crate::raft::replica::{ProposeError, ServerState};
use acl::Ask;
use axum::extract::{Path, State};
use catalog::Catalog;
use http_util::read_body;
use model::{Command, Job, Namespace, NamespaceChange, Refusal, Table};
use serde_json::Value;
use std::sync::Arc;

type Shared = State<Arc<ServerState>>;

/// Lists the namespaces in which the caller has any permission.
pub(super) async fn list(State(member): Shared, options: Options) -> Answer {
    show(&member, &options, &[Table::Cluster], |catalog| {
        let is_seen = |one: &Arc<Namespace>| options.admits(&one.name) && options.may(inside(&one.name));
        let seen = catalog.namespaces().into_iter().filter(is_seen);
        Ok(seen.map(|one| nomad_api::Namespace::from(one.as_ref())).collect::<Vec<_>>())
    })
    .await
}

pub(super) async fn read(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    options.require(inside(&name))?;
    show(&member, &options, &[Table::Cluster], |catalog| {
        let found = catalog.namespace(&name).ok_or_else(|| HttpError::not_found("namespace not found"))?;
        Ok(nomad_api::Namespace::from(found.as_ref()))
    })
    .await
}

fn inside(namespace: &str) -> Ask<'_> {
    Ask::Inside { namespace }
}

pub(super) async fn set(State(member): Shared, options: Options, body: Whole) -> Answer {
    store(&member, &options, read_body(&body)?).await
}

pub(super) async fn set_named(
    State(member): Shared,
    Path(name): Path<String>,
    options: Options,
    body: Whole,
) -> Answer {
    let mut asked: nomad_api::Namespace = read_body(&body)?;
    if asked.name.get_or_insert_with(|| name.clone()) != &name {
        return Err(HttpError::bad_request("Name: it is not the name of the request"));
    }
    store(&member, &options, asked).await
}

async fn store(member: &ServerState, options: &Options, asked: nomad_api::Namespace) -> Answer {
    let (says_keys, cas) = (asked.keys.is_some(), cas(options)?);
    let namespace = Namespace::try_from(asked).map_err(HttpError::bad_request)?;
    if says_keys {
        return change(member, options, NamespaceChange::Set(Box::new(namespace))).await;
    }
    // Nomad's clients do not know this field and would reset it with every other change.
    let with_keys = |catalog: &Catalog| {
        let known = catalog.namespace(&namespace.name);
        let (keys, since) = known.map(|known| (known.keys.clone(), known.modified_at_index)).unwrap_or_default();
        let change = NamespaceChange::Set(Box::new(Namespace { keys, ..namespace.clone() }));
        Ok(Command::ChangeNamespace(change).with_cas(cas.or(Some(since))))
    };
    match change_settings(member, with_keys, cas.is_none()).await? {
        (true, index) => Ok(json(member, options, index, &Value::Null)),
        (false, current) => {
            let (name, expected) = (namespace.name.clone(), cas.unwrap_or_default());
            Err(ProposeError::Refused(Refusal::CasMismatch { name, expected, current }).into())
        }
    }
}

pub(super) async fn delete(State(member): Shared, Path(name): Path<String>, options: Options) -> Answer {
    change(&member, &options, NamespaceChange::Delete { name }).await
}

async fn change(member: &ServerState, options: &Options, change: NamespaceChange) -> Answer {
    let index = member.propose(Command::ChangeNamespace(change).with_cas(cas(options)?)).await?.index;
    Ok(json(member, options, index, &Value::Null))
}

/// Sets the fields of a job that its namespace and the cluster's feature level determine.
pub(super) fn fill_in(catalog: &Catalog, job: &mut Job) {
    // While the cluster is being upgraded, some servers could not store this.
    let is_stored = catalog.feature_level() >= model::features::EXPLICIT_DISK_SIZES;
    for group in job.groups.iter_mut().filter(|group| group.disk_mb == model::validation::DEFAULT_DISK_MB) {
        group.disk_explicit = is_stored.then_some(group.sets_disk_size());
    }
    if job.node_pool.is_empty() {
        let namespace = catalog.namespace(job.id.namespace());
        job.node_pool = namespace.map_or("default".to_owned(), |namespace| namespace.default_pool().to_owned());
    }
}

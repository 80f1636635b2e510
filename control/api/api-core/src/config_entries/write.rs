//! Changes entries. A change is planned and validated against a snapshot, and the catalog applies it only if no entry
//! or intention has changed since. Otherwise it is planned again.

use super::COMPILING;
use super::view::{find, header, intentions_to, load, to_source};
use crate::response::HttpError;
use axum::http::StatusCode;
use catalog::Catalog;
use cluster_state::mesh::intention::IntentionDetails;
use cluster_state::{Command, ConfigChange, Intention, IntentionChange, Refusal};
use mesh_config::{Entry, Kind, SourceIntention};
use model::ids::IntentionId;
use model::{ConfigEntry, Index, Timestamp};
use server::raft::ProposeError;
use server::{ServerState, clock};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;

/// Every conflict means that another change has succeeded, so this many callers can write at once.
const ATTEMPTS_MAX: usize = 128;

#[derive(Debug, PartialEq)]
enum Plan {
    Propose(ConfigChange),
    Unchanged,
    /// The caller's check-and-set has failed.
    Outdated,
}

/// Writes an entry. The caller has checked the permission.
pub async fn store(state: &ServerState, entry: Entry) -> Result<(), HttpError> {
    store_if(state, entry, None).await.map(drop)
}

/// Writes an entry if its modify index is `cas`; 0 means that it does not exist. `None` if the index differs.
pub async fn store_if(state: &ServerState, entry: Entry, cas: Option<Index>) -> Result<Option<Index>, HttpError> {
    commit(state, move |catalog| plan_store(catalog, &entry, cas)).await
}

/// Deletes an entry, with a check-and-set as for [`store_if`].
pub async fn remove(
    state: &ServerState,
    kind: Kind,
    key: String,
    cas: Option<Index>,
) -> Result<Option<Index>, HttpError> {
    commit(state, move |catalog| plan_remove(catalog, kind, &key, cas)).await
}

/// Changes one intention if its modify index is `cas`. That is a command of its own, which every release knows, unless
/// entries are involved.
pub async fn change_intention(
    state: &ServerState,
    change: IntentionChange,
    cas: Option<Index>,
) -> Result<Index, HttpError> {
    let has_permissions = written(&change).is_some_and(|intention| intention.permissions().is_some());
    if !has_permissions && header(&state.snapshot(), replaced(&change).1).is_none() {
        return Ok(state.propose(Command::ChangeIntention(change).with_cas(cas)).await?.index);
    }

    // Permissions must fit the other entries, and a header must change together with its intentions.
    let committed = commit(state, move |catalog| plan_intention(catalog, &change, cas)).await?;
    committed.ok_or_else(|| HttpError::new(StatusCode::CONFLICT, "the intention has changed; read it again and retry"))
}

async fn commit(
    state: &ServerState,
    plan: impl Fn(&Catalog) -> Result<Plan, HttpError> + Send + Sync + 'static,
) -> Result<Option<Index>, HttpError> {
    let plan = Arc::new(plan);
    for _ in 0..ATTEMPTS_MAX {
        // Plan against the current state. Entries refer to each other, so the change is valid only as long as no entry
        // or intention changes after `since`.
        state.read_barrier().await?;
        let catalog = state.snapshot();
        let plan = Arc::clone(&plan);
        let since = catalog.mesh().config_index();
        let index = catalog.index();
        let change = match COMPILING.run(move || plan(&catalog)).await?? {
            Plan::Propose(change) => ConfigChange { since, ..change },
            Plan::Unchanged => return Ok(Some(index)),
            Plan::Outdated => return Ok(None),
        };

        // A mismatch here is another writer's change, not a failure of the caller's check-and-set, so plan again.
        match state.propose(Command::ChangeConfig(change)).await {
            Err(ProposeError::Refused(Refusal::CasMismatch { .. })) => {}
            outcome => return Ok(Some(outcome?.index)),
        }
    }
    Err(HttpError::new(StatusCode::SERVICE_UNAVAILABLE, "too many config entries are being written at once; try again"))
}

fn plan_store(catalog: &Catalog, entry: &Entry, cas: Option<Index>) -> Result<Plan, HttpError> {
    let kind = entry.kind();
    let key = entry.key();
    if is_outdated(catalog, kind, key, cas)? {
        return Ok(Plan::Outdated);
    }

    // Validate the entry together with all others.
    load(catalog).with(entry.clone()).map_err(refused)?;

    // The sources of a `service-intentions` entry go to the table of intentions. Only its header is stored as an entry.
    let body = entry.without_sources();
    let intentions =
        if kind == Kind::ServiceIntentions { replace_sources(catalog, key, entry.intentions())? } else { Vec::new() };
    let is_stored = catalog.mesh().config_entry(kind.as_str(), key).is_some_and(|stored| stored.body == body);
    // A check-and-set is written even if it changes nothing, so that a second one with the same index fails.
    if is_stored && intentions.is_empty() && cas.is_none() {
        return Ok(Plan::Unchanged);
    }

    // The catalog assigns the indexes.
    let stored = ConfigEntry {
        kind: kind.to_string(),
        name: key.to_owned(),
        body,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    };
    Ok(Plan::Propose(ConfigChange { set: vec![stored], intentions, ..ConfigChange::default() }))
}

fn plan_remove(catalog: &Catalog, kind: Kind, key: &str, cas: Option<Index>) -> Result<Plan, HttpError> {
    if is_outdated(catalog, kind, key, cas)? {
        return Ok(Plan::Outdated);
    }

    // Deleting a `service-intentions` entry deletes the intentions that it shows.
    let intentions =
        if kind == Kind::ServiceIntentions { replace_sources(catalog, key, Vec::new())? } else { Vec::new() };
    if intentions.is_empty() && catalog.mesh().config_entry(kind.as_str(), key).is_none() {
        return Ok(Plan::Unchanged);
    }

    // The remaining entries must be valid without this one.
    load(catalog).without(kind, key).map_err(|error| refused(format!("other entries depend on it: {error}")))?;
    let delete = vec![(kind.to_string(), key.to_owned())];
    Ok(Plan::Propose(ConfigChange { delete, intentions, ..ConfigChange::default() }))
}

fn plan_intention(catalog: &Catalog, change: &IntentionChange, cas: Option<Index>) -> Result<Plan, HttpError> {
    let (source, destination) = replaced(change);
    let modified = catalog.mesh().intention(source, destination).map(|existing| existing.modified_at_index);
    if cas.is_some_and(|cas| cas != modified.unwrap_or_default()) {
        return Ok(Plan::Outdated);
    }

    // Permissions must fit the other entries, so validate the intention as an entry of its own.
    if let Some(new) = written(change).filter(|new| new.permissions().is_some()) {
        let entry = Entry::from_intentions(&new.destination, None, vec![to_source(new)]).map_err(refused)?;
        load(catalog).with(entry).map_err(refused)?;
    }

    // Write the header again so that its index records the change, or delete it with the destination's last intention.
    let mut planned = ConfigChange { intentions: vec![change.clone()], ..ConfigChange::default() };
    if let Some(header) = header(catalog, destination) {
        let has_others = intentions_to(catalog, destination).any(|other| other.source != source);
        if has_others || written(change).is_some_and(|new| new.destination == destination) {
            planned.set.push(header.clone());
        } else {
            planned.delete.push(header.key());
        }
    }
    Ok(Plan::Propose(planned))
}

/// The changes that leave the destination with exactly these sources. Those that stay as they are keep their indexes.
fn replace_sources(
    catalog: &Catalog,
    destination: &str,
    sources: Vec<SourceIntention>,
) -> Result<Vec<IntentionChange>, HttpError> {
    let kept: BTreeSet<&String> = sources.iter().map(|source| &source.source).collect();
    let dropped = intentions_to(catalog, destination).filter(|existing| !kept.contains(&existing.source));
    let delete =
        |old: &Intention| IntentionChange::Delete { source: old.source.clone(), destination: destination.to_owned() };
    let mut changes: Vec<IntentionChange> = dropped.map(delete).collect();

    for (index, source) in sources.into_iter().enumerate() {
        if catalog.mesh().intention(&source.source, destination).is_none_or(|existing| to_source(existing) != source) {
            let intention = to_intention(source, destination);
            intention.check().map_err(|reason| refused(format!("Sources[{index}]: {reason}")))?;
            changes.push(IntentionChange::Set(intention));
        }
    }
    Ok(changes)
}

fn to_intention(source: SourceIntention, destination: &str) -> Intention {
    let SourceIntention { source, allow, permissions, description, meta } = source;
    let id = IntentionId::from_random(clock::random_bits());
    let created_at = Timestamp::NEVER;
    let updated_at = Timestamp::NEVER;
    let details = Some(IntentionDetails { id, meta, permissions, created_at, updated_at });
    let destination = destination.to_owned();
    Intention {
        source,
        destination,
        allow,
        description,
        details,
        created_at_index: Index(0),
        modified_at_index: Index(0),
    }
}

fn is_outdated(catalog: &Catalog, kind: Kind, key: &str, cas: Option<Index>) -> Result<bool, HttpError> {
    let Some(cas) = cas else { return Ok(false) };
    Ok(find(catalog, kind, key)?.map_or(0, |entry| entry.modify_index) != cas.0)
}

/// The source and the destination of the intention that a change overwrites or deletes.
fn replaced(change: &IntentionChange) -> (&str, &str) {
    let (IntentionChange::Set(Intention { source, destination, .. })
    | IntentionChange::Replace { source, destination, .. }
    | IntentionChange::Delete { source, destination }) = change;
    (source, destination)
}

fn written(change: &IntentionChange) -> Option<&Intention> {
    match change {
        IntentionChange::Set(intention) | IntentionChange::Replace { intention, .. } => Some(intention),
        IntentionChange::Delete { .. } => None,
    }
}

fn refused(reason: impl Display) -> HttpError {
    HttpError::bad_request(reason.to_string())
}

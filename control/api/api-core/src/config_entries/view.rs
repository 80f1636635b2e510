//! Reads entries from a catalog snapshot.

use super::COMPILING;
use crate::response::HttpError;
use catalog::Catalog;
use cluster_state::Intention;
use mesh_config::{ChainIds, ChainOptions, ChainReply, ConfigEntries, Entry, Kind, SourceIntention};
use model::{ConfigEntry, Index};
use serde::Serialize;
use serde_json::Value;
use server::auth::connect::trust_domain;
use std::collections::BTreeMap;

/// An entry as Consul returns it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct EntryView {
    #[serde(flatten)]
    body: Value,
    create_index: u64,
    pub modify_index: u64,
}

/// All entries, as nodes see them.
pub fn load(catalog: &Catalog) -> ConfigEntries {
    let (mut entries, mut errors) =
        ConfigEntries::from_stored(catalog.mesh().config_entries().values().map(|entry| entry.body.as_str()));
    // Intentions have a table of their own, so their permissions are not among the stored entries.
    errors.extend(
        entries.add_permissions(catalog.mesh().intentions().map(|one| (one.destination.as_str(), to_source(one)))),
    );

    for error in errors {
        tracing::warn!(%error, "skipped a config entry that this release cannot read");
    }
    entries
}

pub async fn chain_reply(
    catalog: Catalog,
    service: String,
    options: ChainOptions,
    ids: ChainIds,
) -> Result<ChainReply, HttpError> {
    let compile = move || load(&catalog).chain_reply(&service, &options, &trust_domain(&catalog), ids);
    COMPILING.run(compile).await?.map_err(|error| HttpError::bad_request(error.to_string()))
}

pub fn find(catalog: &Catalog, kind: Kind, key: &str) -> Result<Option<EntryView>, HttpError> {
    if kind != Kind::ServiceIntentions {
        return catalog.mesh().config_entry(kind.as_str(), key).map(|entry| of_stored(entry)).transpose();
    }

    // The entry is a view of the destination's intentions, and does not exist without any.
    let intentions: Vec<&Intention> = intentions_to(catalog, key).collect();
    (!intentions.is_empty()).then(|| of_intentions(catalog, key, &intentions)).transpose()
}

/// The entries of a kind whose keys are wanted, ordered by key.
pub fn list(catalog: &Catalog, kind: Kind, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<EntryView>, HttpError> {
    if kind != Kind::ServiceIntentions {
        let of_kind = catalog.mesh().config_entries().values().filter(|entry| entry.kind == kind.as_str());
        return of_kind.filter(|entry| is_wanted(&entry.name)).map(|entry| of_stored(entry)).collect();
    }

    // The intentions with one destination form one entry.
    let mut by_destination: BTreeMap<&str, Vec<&Intention>> = BTreeMap::new();
    for intention in catalog.mesh().intentions() {
        by_destination.entry(&intention.destination).or_default().push(intention);
    }
    let wanted = by_destination.iter().filter(|(destination, _)| is_wanted(destination));
    wanted.map(|(destination, intentions)| of_intentions(catalog, destination, intentions)).collect()
}

pub(super) fn intentions_to<'a>(catalog: &'a Catalog, destination: &'a str) -> impl Iterator<Item = &'a Intention> {
    catalog.mesh().intentions().map(AsRef::as_ref).filter(move |intention| intention.destination == destination)
}

pub(super) fn header<'a>(catalog: &'a Catalog, destination: &str) -> Option<&'a ConfigEntry> {
    catalog.mesh().config_entry(Kind::ServiceIntentions.as_str(), destination).map(AsRef::as_ref)
}

pub(super) fn to_source(intention: &Intention) -> SourceIntention {
    SourceIntention {
        source: intention.source.clone(),
        allow: intention.allow,
        permissions: intention.permissions().unwrap_or_default().to_owned(),
        description: intention.description.clone(),
        meta: intention.details.as_ref().map(|details| details.meta.clone()).unwrap_or_default(),
    }
}

fn of_stored(entry: &ConfigEntry) -> Result<EntryView, HttpError> {
    let body = Entry::reply_for(&entry.body).map_err(|error| HttpError::internal(error.to_string()))?;
    Ok(EntryView { body, create_index: entry.created_at_index.0, modify_index: entry.modified_at_index.0 })
}

fn of_intentions(catalog: &Catalog, destination: &str, intentions: &[&Intention]) -> Result<EntryView, HttpError> {
    let header = header(catalog, destination);
    let sources = intentions.iter().map(|intention| to_source(intention)).collect();
    let entry = Entry::from_intentions(destination, header.map(|header| header.body.as_str()), sources);

    // The entry's indexes span those of its intentions and its header.
    let created = intentions.iter().map(|one| one.created_at_index).chain(header.map(|one| one.created_at_index));
    // Only a header records when a source was deleted. Without one, a check-and-set must fail after any change.
    let of_header = header.map_or(catalog.mesh().config_index(), |header| header.modified_at_index);
    let modified = intentions.iter().map(|one| one.modified_at_index).fold(of_header, Index::max);
    Ok(EntryView {
        body: entry.map_err(|error| HttpError::internal(error.to_string()))?.to_value(),
        create_index: created.min().unwrap_or_default().0,
        modify_index: modified.0,
    })
}

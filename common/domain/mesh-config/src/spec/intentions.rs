//! `service-intentions`: all intentions of one destination. The catalog keeps them one by one, so this module converts
//! in both directions.

use super::typed;
use crate::error::{EntryError, each, invalid, require};
use crate::request::Permissions;
use model::federation::caller::own_wildcard;
use model::federation::{remote_caller, split_caller};
use model::namespace::{DEFAULT, key, split};
use model::service::connect::ANY;
use ordered::SharedSort;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// One source of an entry, as the catalog keeps it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourceIntention {
    /// A key or `*`, which may be qualified by a region; see [`model::federation::caller`].
    pub source: String,
    /// Never with `permissions`, so that whatever cannot look at requests denies.
    pub allow: bool,
    /// Canonical JSON; empty if there are none.
    pub permissions: String,
    pub description: String,
    pub meta: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Intentions {
    sources: Vec<Source>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Source {
    name: String,
    namespace: Option<String>,
    peer: Option<String>,
    action: String,
    permissions: Option<Permissions>,
    description: String,
    legacy_meta: BTreeMap<String, String>,
    #[serde(skip)]
    key: String,
    #[serde(skip)]
    permissions_json: String,
}

impl Intentions {
    pub(super) fn read(namespace: &str, canonical: &Value) -> Result<Self, EntryError> {
        let mut intentions: Self = typed(canonical)?;
        for (index, source) in intentions.sources.iter_mut().enumerate() {
            let namespace = source.namespace.get_or_insert_with(|| namespace.to_owned());
            let key = if source.name == ANY { ANY.to_owned() } else { key(namespace, &source.name).into_owned() };
            source.key = source.peer.as_ref().map(|region| remote_caller(region, &key)).unwrap_or(key);
            let permissions = canonical["Sources"][index].get("Permissions");
            source.permissions_json = permissions.map(Value::to_string).unwrap_or_default();
        }
        Ok(intentions)
    }

    pub(crate) fn has_permissions(&self) -> bool {
        self.sources.iter().any(|source| source.permissions.is_some())
    }

    /// Those of the intention that decides about the source.
    pub(crate) fn permissions(&self, source: &str) -> Option<&Permissions> {
        let find = |wanted: &str| self.sources.iter().find(|source| source.key == wanted);
        find(source).or_else(|| find(&own_wildcard(source)))?.permissions.as_ref()
    }

    pub(crate) fn sources(&self) -> impl Iterator<Item = SourceIntention> {
        self.sources.iter().map(|source| SourceIntention {
            source: source.key.clone(),
            allow: source.action == "allow",
            permissions: source.permissions_json.clone(),
            description: source.description.clone(),
            meta: source.legacy_meta.clone(),
        })
    }

    pub(super) fn check(&self, destination: &str) -> Result<(), EntryError> {
        require(!self.sources.is_empty(), "Sources", "at least one source is required; or delete the entry")?;
        let mut seen = BTreeSet::new();
        each("Sources", &self.sources, |at, source| {
            source.check_name(at)?;
            require(seen.insert(&source.key), &format!("{at}.Name"), "is defined more than once; merge the two")?;
            let reason = "needs either Action, for whole connections, or Permissions, for HTTP requests";
            require(source.action.is_empty() == source.permissions.is_some(), at, reason)?;
            let field = format!("{at}.Permissions");
            source.permissions.iter().try_for_each(|permissions| {
                require(destination != ANY, &field, "cannot be set for the destination `*`; name a service")?;
                permissions.check(&field)
            })
        })
    }
}

impl Source {
    fn check_name(&self, at: &str) -> Result<(), EntryError> {
        let namespace = self.namespace.as_deref().unwrap_or(DEFAULT);
        let name_field = format!("{at}.Name");
        let namespace_field = format!("{at}.Namespace");
        if self.name == ANY {
            // In Consul this would mean the services of one namespace, and must not silently mean more.
            let reason = "the source `*` stands for the services of all namespaces; set Namespace = \"*\"";
            return require([ANY, DEFAULT].contains(&namespace), &namespace_field, reason);
        }
        model::validation::service_name(&self.name).or_else(|reason| invalid(name_field, reason.as_str()))?;
        model::namespace::check_name(namespace).or_else(|reason| invalid(namespace_field, reason.as_str()))
    }
}

/// The `Sources` of a destination, in the order in which they decide.
pub(crate) fn to_sources(destination: &str, mut intentions: Vec<SourceIntention>) -> Result<Value, EntryError> {
    intentions.shared_sort_by_key(|intention| split_caller(&intention.source).1 == ANY);
    let to_source = |intention: SourceIntention| {
        let (region, key) = split_caller(&intention.source);
        let is_any = key == ANY;
        let (namespace, name) = split(key);
        let precedence = if destination == ANY { 6 } else { 9 } - u8::from(is_any);
        let mut source = json!({ "Name": name, "Precedence": precedence, "Type": "consul" });
        if namespace != DEFAULT || split(destination).0 != DEFAULT {
            source["Namespace"] = if is_any { ANY } else { namespace }.into();
        }
        if let Some(region) = region {
            source["Peer"] = region.into();
        }
        match intention.permissions.as_str() {
            "" => source["Action"] = if intention.allow { "allow" } else { "deny" }.into(),
            text => {
                source["Permissions"] =
                    serde_json::from_str(text).map_err(|error| EntryError::Unreadable(error.to_string()))?;
            }
        }
        if !intention.description.is_empty() {
            source["Description"] = intention.description.into();
        }
        if !intention.meta.is_empty() {
            source["LegacyMeta"] = json!(intention.meta);
        }
        Ok(source)
    };
    intentions.into_iter().map(to_source).collect()
}

//! One config entry.

use crate::error::{EntryError, invalid, quoted, require};
use crate::kind::Kind;
use crate::schema::{self, check_name, is_spelling_of, tables};
use crate::spec::intentions::{SourceIntention, to_sources};
use crate::spec::{Reference, Spec};
use model::ConfigEntry;
use model::namespace::{self, DEFAULT};
use model::service::connect::ANY;
use ordered::SharedSort;
use serde_json::{Value, json};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Consul's limits on `Meta`.
const META_PAIRS_MAX: usize = 64;
const META_KEY_BYTES_MAX: usize = 128;
const META_VALUE_BYTES_MAX: usize = 512;
/// The key under which the header of `service-intentions` has its sources' names, in the order in which they were
/// written. The catalog sorts them by name, and Terraform would see that as a change.
const SOURCE_ORDER: &str = "SourceOrder";

/// An entry that is valid by itself. [`crate::ConfigEntries::with`] checks it against the others.
#[derive(Clone, Debug)]
pub struct Entry {
    kind: Kind,
    key: String,
    stored: String,
    spec: Arc<Spec>,
}

impl Entry {
    /// Reads JSON or HCL. `namespace` is that of the request, if it names one.
    pub fn parse(text: &str, namespace: Option<&str>) -> Result<Self, EntryError> {
        Self::from_value(crate::input::parse(text)?, namespace)
    }

    /// Like [`Self::parse`], for a namespace that applies only if the text names none.
    pub fn parse_with_default(text: &str, namespace: Option<&str>) -> Result<Self, EntryError> {
        let value = crate::input::parse(text)?;
        let is_namespace = |(key, value): (&String, &Value)| is_spelling_of("Namespace", key) && value != "";
        let names_one = value.as_object().is_some_and(|object| object.iter().any(is_namespace));
        Self::from_value(value, namespace.filter(|_| !names_one))
    }

    pub fn from_value(value: Value, namespace: Option<&str>) -> Result<Self, EntryError> {
        let kind = kind_of(&value)?;
        let mut canonical = schema::canonical(value, tables::of(kind), "")?;
        set_identity(kind, &mut canonical, namespace)?;
        check_meta(&canonical["Meta"])?;
        fill_in_defaults(kind, &mut canonical);
        // From the text, because blocks become lists, and so may be nested deeper than a reader of JSON allows.
        let entry = Self::from_stored(&canonical.to_string())?;
        if entry.stored.len() > ConfigEntry::BYTES_MAX {
            return Err(EntryError::TooLarge { bytes_max: ConfigEntry::BYTES_MAX });
        }
        entry.spec.check(&entry.key)?;
        Ok(entry)
    }

    /// Reads what [`Self::stored`] has returned, perhaps in another release.
    pub fn from_stored(stored: &str) -> Result<Self, EntryError> {
        Self::from_canonical(&read_json(stored)?)
    }

    /// The `service-intentions` of a destination. `header` is what [`Self::without_sources`] has returned for it.
    pub fn from_intentions(
        destination: &str,
        header: Option<&str>,
        mut intentions: Vec<SourceIntention>,
    ) -> Result<Self, EntryError> {
        let (namespace, name) = namespace::split(destination);
        let mut header = match header {
            Some(header) => read_json(header)?,
            None => Value::Null,
        };
        let meta = header.get_mut("Meta").map(Value::take);
        let order = header[SOURCE_ORDER].as_array().into_iter().flatten().filter_map(Value::as_str);
        let positions: HashMap<&str, usize> = order.zip(0..).collect();
        intentions.shared_sort_by_key(|one| positions.get(one.source.as_str()).copied().unwrap_or(usize::MAX));
        let sources = to_sources(destination, intentions)?;
        let mut canonical = json!({ "Kind": Kind::ServiceIntentions.as_str(), "Name": name, "Sources": sources });
        if namespace != DEFAULT {
            canonical["Namespace"] = namespace.into();
        }
        if let Some(meta) = meta {
            canonical["Meta"] = meta;
        }
        Self::from_canonical(&canonical)
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    pub fn name(&self) -> &str {
        namespace::split(&self.key).1
    }

    pub fn namespace(&self) -> &str {
        namespace::split(&self.key).0
    }

    /// What Consul returns for a stored entry, but for the indexes.
    pub fn reply_for(stored: &str) -> Result<Value, EntryError> {
        let mut value = read_json(stored)?;
        let kind = kind_of(&value)?;
        schema::reply::convert(&mut value, tables::of(kind));
        Ok(value)
    }

    /// Canonical JSON.
    pub fn stored(&self) -> &str {
        &self.stored
    }

    pub fn to_value(&self) -> Value {
        read_json(&self.stored).unwrap_or_default()
    }

    /// The sources of `service-intentions`; none for other kinds.
    pub fn intentions(&self) -> Vec<SourceIntention> {
        match self.spec() {
            Spec::Intentions(intentions) => intentions.sources().collect(),
            _ => Vec::new(),
        }
    }

    /// What the catalog's table of entries gets. Sources go to its table of intentions.
    pub fn without_sources(&self) -> String {
        let mut canonical = self.to_value();
        if let Some(object) = canonical.as_object_mut() {
            object.remove("Sources");
        }
        let order: Vec<String> = self.intentions().into_iter().map(|one| one.source).collect();
        if !order.is_sorted() {
            canonical[SOURCE_ORDER] = order.into();
        }
        canonical.to_string()
    }

    /// The other services that the entry sends traffic to. A gateway's may have the name `*`.
    pub fn related_services(&self) -> BTreeSet<String> {
        let key = |reference: &Reference| reference.service_key(&self.key);
        let mut related: BTreeSet<String> = match self.spec() {
            Spec::Router(router) => router.routes.iter().map(|route| key(&route.destination.to)).collect(),
            Spec::Splitter(splitter) => splitter.splits.iter().map(|split| key(&split.to)).collect(),
            Spec::Resolver(resolver) => resolver.references().map(|reference| key(&reference)).collect(),
            Spec::Ingress(gateway) => {
                gateway.listeners.iter().flat_map(|one| &one.services).map(|one| one.service.clone()).collect()
            }
            Spec::Terminating(gateway) => gateway.services.iter().map(|linked| linked.service.clone()).collect(),
            Spec::Mesh(_) | Spec::Defaults(_) | Spec::Intentions(_) | Spec::Exports(_) => BTreeSet::new(),
        };
        related.remove(&self.key);
        related
    }

    /// Names each field that is stored but not acted on.
    pub fn warnings(&self) -> Vec<String> {
        let inert = schema::inert_fields(&self.to_value(), tables::of(self.kind), "");
        let by_value = match self.spec() {
            Spec::Defaults(defaults) => defaults.warnings(),
            Spec::Router(router) => router.warnings(),
            _ => Vec::new(),
        };
        inert.into_iter().map(|field| format!("{field} is stored but has no effect")).chain(by_value).collect()
    }

    pub(crate) fn spec(&self) -> &Spec {
        &self.spec
    }

    fn from_canonical(canonical: &Value) -> Result<Self, EntryError> {
        let text = |field: &str| canonical[field].as_str();
        let kind: Kind = text("Kind").unwrap_or_default().parse()?;
        let namespace = text("Namespace").unwrap_or(DEFAULT);
        let key = namespace::key(namespace, text("Name").or(kind.only_name()).unwrap_or_default()).into_owned();
        Ok(Self { kind, key, stored: canonical.to_string(), spec: Spec::read(kind, namespace, canonical)?.into() })
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl Eq for Entry {}

fn read_json(text: &str) -> Result<Value, EntryError> {
    serde_json::from_str(text).map_err(|error| EntryError::Unreadable(error.to_string()))
}

fn kind_of(value: &Value) -> Result<Kind, EntryError> {
    let Some(object) = value.as_object() else {
        return Err(EntryError::Unreadable("expected one object; write several entries one by one".to_owned()));
    };
    match object.iter().find(|(key, _)| is_spelling_of("Kind", key)) {
        Some((_, Value::String(kind))) => kind.parse(),
        Some((_, Value::Array(_))) => invalid("Kind", "is set twice; put each entry into a file of its own"),
        _ => invalid("Kind", "is required, such as \"service-defaults\""),
    }
}

/// Checks the name and the namespace, and spells both in one way.
fn set_identity(kind: Kind, canonical: &mut Value, requested: Option<&str>) -> Result<(), EntryError> {
    let Some(object) = canonical.as_object_mut() else { return Ok(()) };
    let name = object.remove("Name");
    let written = object.remove("Namespace");
    // A namespace from the environment must not get in the way of entries that apply to all of them.
    let requested = requested.filter(|requested| !requested.is_empty() && kind.only_name().is_none());
    let namespace = written.as_ref().and_then(Value::as_str).or(requested).unwrap_or(DEFAULT);
    if let Some(other) = requested
        && other != namespace
    {
        return invalid("Namespace", format!("is {namespace:?}, but the request is for {}; use one", quoted(other)));
    }
    if let Err(reason) = namespace::check_name(namespace) {
        return invalid("Namespace", reason.as_str());
    }
    let name = name.as_ref().and_then(Value::as_str).or(kind.only_name()).unwrap_or_default();
    check_entry_name(kind, name, namespace)?;

    // Consul's `mesh` entry has no name, and its client refuses fields that it does not know.
    if kind != Kind::Mesh {
        object.insert("Name".to_owned(), name.into());
    }
    if namespace != DEFAULT {
        object.insert("Namespace".to_owned(), namespace.into());
    }
    Ok(())
}

fn check_entry_name(kind: Kind, name: &str, namespace: &str) -> Result<(), EntryError> {
    let refuse = |reason: String| invalid("Name", format!("invalid value {}; {reason}", quoted(name)));
    match (kind, kind.only_name()) {
        _ if name.is_empty() => invalid("Name", "is required"),
        (_, Some(only)) if name != only => refuse(format!("the only {kind} entry is named {only:?}")),
        (_, Some(_)) => require(namespace == DEFAULT, "Namespace", "the entry applies to all namespaces; remove it"),
        (Kind::ServiceIntentions, _) if name == ANY => {
            require(namespace == DEFAULT, "Namespace", "the destination `*` is in all namespaces; use `default`")
        }
        (Kind::ServiceIntentions, _) => {
            model::validation::service_name(name).or_else(|reason| refuse(reason.to_string()))
        }
        _ => check_name(name).or_else(|expected| refuse(format!("expected {expected}"))),
    }
}

fn check_meta(meta: &Value) -> Result<(), EntryError> {
    let fits = |(key, value): (&String, &Value)| {
        key.len() <= META_KEY_BYTES_MAX && value.as_str().is_some_and(|value| value.len() <= META_VALUE_BYTES_MAX)
    };
    let reason = format!(
        "exceeds the limits: {META_PAIRS_MAX} keys, {META_KEY_BYTES_MAX} bytes for a key and {META_VALUE_BYTES_MAX} \
         for a value"
    );
    require(meta.as_object().is_none_or(|meta| meta.len() <= META_PAIRS_MAX && meta.iter().all(fits)), "Meta", &reason)
}

/// Adds what Consul adds, so that tools which compare what they read with what they expect see no change.
fn fill_in_defaults(kind: Kind, canonical: &mut Value) {
    fn items<'a>(canonical: &'a mut Value, field: &str) -> impl Iterator<Item = &'a mut Value> + use<'a> {
        canonical.get_mut(field).and_then(Value::as_array_mut).into_iter().flatten()
    }
    fn fill(object: Option<&mut Value>, field: &str, value: Value) {
        if let Some(Value::Object(object)) = object {
            object.entry(field).or_insert(value);
        }
    }
    match kind {
        Kind::ServiceRouter => {
            let Some(namespace) = canonical.get("Namespace").cloned() else { return };
            for route in items(canonical, "Routes").filter(|route| route["Match"].get("HTTP").is_some()) {
                fill(route.get_mut("Destination"), "Namespace", namespace.clone());
            }
        }
        Kind::IngressGateway => {
            for listener in items(canonical, "Listeners") {
                fill(Some(listener), "Protocol", "tcp".into());
            }
            fill(Some(canonical), "TLS", json!({ "Enabled": false }));
        }
        Kind::Mesh => fill(Some(canonical), "TransparentProxy", json!({ "MeshDestinationsOnly": false })),
        _ => {}
    }
}

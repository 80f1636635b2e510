//! Functions that read services and their instances.

use super::nodes::{Origin, tagged_addresses};
use super::query::{Query, check_region, datacenters, is_name, optional, scope};
use crate::data::{Content, Dependency, ServiceEntry};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{list_of, string, unsigned};
use crate::functions::{CallResult, Cost, MANY, Table};
use ordered::SharedSort;
use std::sync::Arc;

pub const TABLES: &[Table] = &[(
    Cost::Query,
    &[
        ("service", 1, 2, |c, args| health(c, args, |name, any| Dependency::Service { name, any })),
        ("connect", 1, 2, |c, args| health(c, args, |name, any| Dependency::Connect { name, any })),
        ("services", 0, 1, services),
        ("nomadService", 1, MANY, nomad_service),
        ("nomadServices", 0, 1, |c, args| {
            let query = Query::parse(optional(args)?, "@")?;
            query.check_no_subject()?;
            check_region(c, query.location)?;
            names(c, &Dependency::Services)
        }),
    ],
)];

const STATES: [&str; 5] = ["any", "passing", "warning", "critical", "maintenance"];

/// Splits `tag.name`, where the tag may have dots. The name may be followed by `.namespace.ns`, as in DNS, and is
/// returned in that form if the query has a namespace.
fn tag_and_name<'a>(query: &Query<'a>) -> Result<(Option<&'a str>, String), EvalError> {
    let suffixed = query.subject.strip_suffix(".ns").and_then(|rest| rest.rsplit_once('.'));
    let (subject, namespace) = match (suffixed, query.namespace) {
        (Some((subject, namespace)), None) => (subject, Some(namespace)),
        (Some(_), Some(_)) => {
            return Err(EvalError::new("the query names two namespaces; remove `.NAME.ns` or `?ns=`"));
        }
        (None, namespace) => (query.subject, namespace),
    };
    let (tag, name) = match subject.rsplit_once('.') {
        Some((tag, name)) => (Some(tag), name),
        None => (None, subject),
    };
    if !is_name(name, "_-") || tag == Some("") || namespace.is_some_and(|namespace| !is_name(namespace, "_-")) {
        return Err(EvalError(format!("invalid service {:?}: expected NAME or TAG.NAME", query.subject)));
    }
    match namespace {
        Some(namespace) => Ok((tag, format!("{name}.{namespace}.ns"))),
        None => Ok((tag, name.to_owned())),
    }
}

fn instances(context: &mut Context<'_>, wanted: &Dependency) -> Result<Vec<ServiceEntry>, EvalError> {
    match context.fetch(wanted)? {
        Some(Content::Services(found)) => Ok(found),
        Some(_) => Err(EvalError::unexpected_content()),
        None => Ok(Vec::new()),
    }
}

/// The wanted states, which follow a `|` in the query or are a separate argument.
fn states<'a>(query: &Query<'a>, argument: Option<&'a Value>) -> Result<Vec<&'static str>, EvalError> {
    let text = match (query.states, argument) {
        (Some(_), Some(_)) => return Err(EvalError::new("the states are given twice; remove the second argument")),
        (None, Some(argument)) => string(argument)?,
        (states, None) => states.unwrap_or("passing"),
    };
    let named = text.split(',').map(str::trim);
    if let Some(unknown) = named.clone().find(|state| !STATES.contains(state)) {
        return Err(EvalError(format!("invalid state {unknown:?}: expected one of {}", STATES.join(", "))));
    }
    // In the order of `STATES`, and each only once.
    Ok(STATES.into_iter().filter(|known| named.clone().any(|state| state == *known)).collect())
}

/// `service` and `connect`. Instances are sorted by node and ID, after their distance if the query has `~near`.
fn health(context: &mut Context<'_>, args: &[Value], dependency: fn(String, bool) -> Dependency) -> CallResult {
    let query = Query::parse(string(&args[0])?, "?@~|")?;
    let (tag, name) = tag_and_name(&query)?;
    let states = states(&query, args.get(1))?;
    let source = Arc::new(located(context, &query, dependency(name, states != ["passing"]))?);
    let is_imported = matches!(*source, Dependency::Imported { .. });
    let found = instances(context, &source)?;
    let origin = Origin::of(context, &query)?;
    let mut wanted = Vec::new();
    for entry in &found {
        if !states.contains(&"any") && !states.contains(&entry.status.as_str()) {
            continue;
        }
        let has_tag = tag.is_none_or(|tag| entry.tags.iter().any(|has| has.eq_ignore_ascii_case(tag)));
        if has_tag && (is_imported || query.is_in_datacenter(&entry.datacenter)) {
            wanted.push(entry);
        }
    }
    wanted.shared_sort_by_key(|entry| (origin.distance(&entry.node_id, &entry.node_meta), &entry.node, &entry.id));
    list_of(wanted.into_iter().map(|entry| health_record(entry).with_source(&source)).collect())
}

/// What to read for a query's `@`. Once regions are linked, an unknown name finds nothing and is no error: another
/// region must not be able to fail a task by giving up a datacenter.
fn located(context: &mut Context<'_>, query: &Query<'_>, local: Dependency) -> Result<Dependency, EvalError> {
    if let Some(place) = query.location
        && place != "*"
        && let Dependency::Service { name, any } = &local
        && datacenters(context)?.is_some_and(|known| !known.iter().any(|name| name == place))
    {
        let imported = Dependency::Imported { name: name.clone(), any: *any, place: place.to_owned() };
        if context.fetch(&imported)?.is_some() {
            return Ok(imported);
        }
    }
    query.check_datacenter(context)?;
    Ok(local)
}

fn health_record(entry: &ServiceEntry) -> Value {
    let fields = vec![
        ("ID", Value::text(&entry.id)),
        ("Name", Value::text(&entry.name)),
        ("Address", Value::text(&entry.address)),
        ("Port", Value::Int(entry.port.into())),
        ("Tags", sorted(&entry.tags)),
        ("Status", Value::text(&entry.status)),
        ("ServiceMeta", Value::text_map(&entry.meta)),
        ("Node", Value::text(&entry.node)),
        ("NodeID", Value::text(&entry.node_id)),
        ("NodeAddress", Value::text(&entry.node_address)),
        ("NodeTaggedAddresses", tagged_addresses(&entry.node_address)),
        ("NodeDatacenter", Value::text(&entry.datacenter)),
        ("NodeMeta", Value::text_map(&entry.node_meta)),
    ];
    Value::record("HealthService", fields)
}

/// The field `.Services` of a node, sorted by name and ID.
pub fn of_node(context: &mut Context<'_>, node_id: &str) -> CallResult {
    let mut found = instances(context, &Dependency::NodeServices(node_id.to_owned()))?;
    found.shared_sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    let record = |entry: &ServiceEntry| {
        let fields = vec![
            ("ID", Value::text(&entry.id)),
            ("Service", Value::text(&entry.name)),
            ("Tags", sorted(&entry.tags)),
            ("Meta", Value::text_map(&entry.meta)),
            ("Port", Value::Int(entry.port.into())),
            ("Address", Value::text(&entry.address)),
            ("EnableTagOverride", Value::Bool(false)),
        ];
        Value::record("CatalogNodeService", fields)
    };
    list_of(found.iter().map(record).collect())
}

/// `nomadService "name"`, or `nomadService count key "name"` for a subset of `count` instances, which
/// is always the same for the same key.
fn nomad_service(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let (choice, name) = match args {
        [name] => (None, name),
        [count, key, name] => (Some((unsigned(count)?, string(key)?)), name),
        _ => return Err(EvalError::new("takes a name, or a count, a key and a name")),
    };
    let query = Query::parse(string(name)?, "@")?;
    let (tag, name) = tag_and_name(&query)?;
    check_region(context, query.location)?;
    let mut found = instances(context, &Dependency::Service { name, any: false })?;
    if let Some(tag) = tag {
        found.retain(|entry| entry.tags.iter().any(|has| has == tag));
    }
    if let Some((count, key)) = choice {
        context.budget.step(found.len() * (20 + key.len() / 8))?;
        found.sort_by_cached_key(|entry| rendezvous_hash(key, &entry.id));
        found.truncate(count);
    }
    list_of(found.iter().map(nomad_record).collect())
}

fn rendezvous_hash(key: &str, id: &str) -> Vec<u8> {
    ring::digest::digest(&ring::digest::SHA256, format!("{key}:{id}").as_bytes()).as_ref().to_vec()
}

fn nomad_record(entry: &ServiceEntry) -> Value {
    let fields = vec![
        ("ID", Value::text(&entry.id)),
        ("Name", Value::text(&entry.name)),
        ("Address", Value::text(&entry.address)),
        ("Port", Value::Int(entry.port.into())),
        ("Tags", sorted(&entry.tags)),
        ("Node", Value::text(&entry.node_id)),
        ("Datacenter", Value::text(&entry.datacenter)),
        ("AllocID", Value::text(&entry.alloc_id)),
        ("JobID", Value::text(&entry.job_id)),
    ];
    Value::record("NomadService", fields)
}

fn services(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let query = Query::parse(optional(args)?, "?@")?;
    query.check_no_subject()?;
    query.check_datacenter(context)?;
    let namespace = match (query.namespace, query.location) {
        (None, None) => return names(context, &Dependency::Services),
        (None, Some(_)) => scope(context)?.namespace,
        (Some(namespace), _) => namespace.to_owned(),
    };
    names(context, &Dependency::ServicesIn { namespace, datacenter: query.location.map(str::to_owned) })
}

fn names(context: &mut Context<'_>, wanted: &Dependency) -> CallResult {
    let found = match context.fetch(wanted)? {
        Some(Content::ServiceNames(found)) => found,
        Some(_) => return Err(EvalError::unexpected_content()),
        None => Default::default(),
    };
    let record = |(name, tags): (&String, &Vec<String>)| {
        Value::record("CatalogSnippet", vec![("Name", Value::text(name)), ("Tags", sorted(tags))])
    };
    list_of(found.iter().map(record).collect())
}

fn sorted(tags: &[String]) -> Value {
    let mut tags: Vec<&str> = tags.iter().map(String::as_str).collect();
    tags.sort_unstable();
    Value::texts(tags)
}

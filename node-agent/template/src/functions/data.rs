//! Functions that request data: environment, keys, variables, services, nodes, files.

use super::{Entry, Outcome, int, list, record_field_of, string};
use crate::data::{Content, Dependency, Fetched, KeyValue, NodeEntry, ServiceEntry};
use crate::exec::{Context, Fault};
use crate::value::{Map, Record, Value};
use std::collections::BTreeMap;
use std::sync::Arc;

pub const TABLE: &[Entry] = &[
    ("env", 1, 1, |c, args| env(c, args, Value::text(""))),
    ("envOrDefault", 2, 2, |c, args| env(c, args, args[1].clone())),
    ("mustEnv", 1, 1, must_env),
    ("file", 1, 1, file),
    ("key", 1, 1, key),
    ("keyOrDefault", 2, 2, key_or_default),
    ("keyExists", 1, 1, key_exists),
    ("ls", 1, 1, |c, args| pairs(c, args, false)),
    ("safeLs", 1, 1, |c, args| pairs(c, args, false)),
    ("tree", 1, 1, |c, args| pairs(c, args, true)),
    ("safeTree", 1, 1, |c, args| pairs(c, args, true)),
    ("service", 1, 2, service),
    ("services", 0, 1, services),
    ("nomadService", 1, 3, nomad_service),
    ("nomadServices", 0, 1, services),
    ("nomadVar", 1, 1, variable),
    ("nomadVarExists", 1, 1, variable_exists),
    ("nomadVarList", 0, 1, variables),
    ("nomadVarListSafe", 0, 1, variables),
    ("node", 0, 1, node),
    ("nodes", 0, 1, nodes),
    ("scratch", 0, 0, |c, _| Ok(c.scratch.clone())),
    ("byKey", 1, 1, by_key),
    ("byTag", 1, 1, by_tag),
    ("byMeta", 2, 2, by_meta),
];

fn env(context: &mut Context<'_>, args: &[Value], otherwise: Value) -> Outcome {
    let value = context.inputs.env.get(string(&args[0])?.as_ref());
    Ok(value.map_or(otherwise, Value::text))
}

fn must_env(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    let name = string(&args[0])?;
    let value = context.inputs.env.get(name.as_ref()).map(Value::text);
    value.ok_or_else(|| Fault::new(format!("{name:?} is not in the task's environment; set it in the env block")))
}

/// The data source returned another kind of data than requested, which is a bug in it.
pub fn unlike() -> Fault {
    Fault::new("the data is of another kind than asked for")
}

fn file(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    let path = string(&args[0])?.into_owned();
    match context.fetch(Dependency::File(path.clone()))? {
        Some(Fetched::Found(Content::Bytes(bytes))) => Ok(Value::text(bytes)),
        Some(Fetched::Found(_)) => Err(unlike()),
        Some(_) => Err(Fault::new(format!("there is no file {path:?} in the task's directory"))),
        None => Ok(Value::text("")),
    }
}

/// Parses a path. A datacenter after `@` is ignored, because there is only one.
fn path_of(value: &Value) -> Result<String, Fault> {
    let path = string(value)?;
    let path = path.split('@').next().unwrap_or_default().trim_start_matches('/');
    if path.is_empty() {
        return Err(Fault::new("the path is empty"));
    }
    Ok(path.to_owned())
}

fn fetch_key(context: &mut Context<'_>, value: &Value) -> Result<Option<Option<String>>, Fault> {
    let wanted = Dependency::Key(path_of(value)?);
    match context.fetch(wanted)? {
        Some(Fetched::Found(Content::Keys(mut keys))) => Ok(Some(keys.pop().map(|key| key.value))),
        Some(Fetched::Found(_)) => Err(unlike()),
        Some(_) => Ok(Some(None)),
        None => Ok(None),
    }
}

/// The value of a key. If it does not exist, rendering waits for it, as in consul-template.
fn key(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    match fetch_key(context, &args[0])? {
        Some(Some(value)) => Ok(Value::text(value)),
        Some(None) => {
            context.wait_for(Dependency::Key(path_of(&args[0])?));
            Ok(Value::text(""))
        }
        None => Ok(Value::text("")),
    }
}

fn key_or_default(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    match fetch_key(context, &args[0])? {
        Some(Some(value)) if !value.is_empty() => Ok(Value::text(value)),
        _ => Ok(args[1].clone()),
    }
}

fn key_exists(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    Ok(Value::Bool(fetch_key(context, &args[0])?.flatten().is_some()))
}

/// The keys directly below a prefix, or all with `deep`, with names relative to the prefix.
fn pairs(context: &mut Context<'_>, args: &[Value], deep: bool) -> Outcome {
    let prefix = path_of(&args[0])?.trim_end_matches('/').to_owned();
    let keys = match context.fetch(Dependency::KeyPrefix(prefix.clone()))? {
        Some(Fetched::Found(Content::Keys(keys))) => keys,
        Some(Fetched::Found(_)) => return Err(unlike()),
        _ => Vec::new(),
    };
    let below = |key: KeyValue| {
        let name = key.path.strip_prefix(&prefix)?.strip_prefix('/')?.to_owned();
        let wanted = !name.is_empty() && !name.ends_with('/') && (deep || !name.contains('/'));
        wanted.then(|| {
            let fields =
                vec![("Path", Value::text(&key.path)), ("Key", Value::text(&name)), ("Value", Value::text(&key.value))];
            Value::record("KeyPair", fields)
        })
    };
    Ok(Value::list(keys.into_iter().filter_map(below).collect())?)
}

/// Parses `tag.name@datacenter`, ignoring the datacenter. The name may end with `.namespace.ns`, which
/// is kept.
fn service_name(text: &str) -> Result<(Option<String>, String), Fault> {
    let text = text.split('@').next().unwrap_or_default();
    let own = text.strip_suffix(".ns").and_then(|text| text.rfind('.')).unwrap_or(text.len());
    let (own, namespace) = text.split_at(own);
    let (tag, name) = match own.split_once('.') {
        Some((tag, name)) => (Some(tag.to_owned()), name),
        None => (None, own),
    };
    if name.is_empty() {
        return Err(Fault::new("the service's name is empty"));
    }
    Ok((tag, format!("{name}{namespace}")))
}

fn instances(
    context: &mut Context<'_>,
    (tag, name): (Option<String>, String),
    any: bool,
) -> Result<Vec<ServiceEntry>, Fault> {
    let mut found = match context.fetch(Dependency::Service { name, any })? {
        Some(Fetched::Found(Content::Services(found))) => found,
        Some(Fetched::Found(_)) => return Err(unlike()),
        _ => Vec::new(),
    };
    found.retain(|entry| tag.as_ref().is_none_or(|tag| entry.tags.contains(tag)));
    Ok(found)
}

fn service(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    // The requested states follow a `|` in the name, or are a separate argument.
    let (whole, second) = (string(&args[0])?, args.get(1).map(string).transpose()?);
    let (name, filter) = whole.split_once('|').map_or((whole.as_ref(), None), |(name, filter)| (name, Some(filter)));
    let filter = second.as_deref().or(filter);
    let states: Vec<&str> = filter.map_or(Vec::new(), |text| text.split(',').map(str::trim).collect());
    if let Some(wrong) = states.iter().find(|state| !["any", "passing", "warning", "critical"].contains(*state)) {
        return Err(Fault::new(format!("{wrong:?} is no state of a service; use any, passing, warning or critical")));
    }
    let any = states.iter().any(|state| *state != "passing");
    let mut found = instances(context, service_name(name)?, any)?;
    if any && !states.contains(&"any") {
        found.retain(|entry| states.contains(&entry.status.as_str()));
    }
    Ok(Value::list(found.iter().map(service_record).collect())?)
}

fn service_record(entry: &ServiceEntry) -> Value {
    let fields = vec![
        ("ID", Value::text(&entry.id)),
        ("Name", Value::text(&entry.name)),
        ("Address", Value::text(&entry.address)),
        ("Port", Value::Int(i64::from(entry.port))),
        ("Tags", Value::texts(&entry.tags)),
        ("Status", Value::text(&entry.status)),
        ("ServiceMeta", Value::text_map(&entry.meta)),
        ("Node", Value::text(&entry.node)),
        ("NodeID", Value::text(&entry.node_id)),
        ("NodeAddress", Value::text(&entry.node_address)),
        ("NodeDatacenter", Value::text(&entry.datacenter)),
        ("NodeMeta", Value::text_map(&entry.node_meta)),
    ];
    Value::record("HealthService", fields)
}

/// `nomadService "name"`, or `nomadService count key "name"` for a subset of `count` instances, which
/// is always the same for the same key.
fn nomad_service(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    let (choice, name) = match args {
        [name] => (None, name),
        [count, key, name] => (Some((int(count)?, string(key)?.into_owned())), name),
        _ => return Err(Fault::new("takes a name, or a count, a key and a name")),
    };
    let mut found = instances(context, service_name(&string(name)?)?, false)?;
    if let Some((count, key)) = choice {
        let rank = |entry: &ServiceEntry| {
            ring::digest::digest(&ring::digest::SHA256, format!("{key}:{}", entry.id).as_bytes())
        };
        found.sort_by_cached_key(|entry| rank(entry).as_ref().to_vec());
        found.truncate(usize::try_from(count).unwrap_or(0));
    }
    let record = |entry: &ServiceEntry| {
        let fields = vec![
            ("ID", Value::text(&entry.id)),
            ("Name", Value::text(&entry.name)),
            ("Address", Value::text(&entry.address)),
            ("Port", Value::Int(i64::from(entry.port))),
            ("Tags", Value::texts(&entry.tags)),
            ("Node", Value::text(&entry.node_id)),
            ("Datacenter", Value::text(&entry.datacenter)),
            ("AllocID", Value::text(&entry.alloc_id)),
            ("JobID", Value::text(&entry.job_id)),
        ];
        Value::record("NomadService", fields)
    };
    Ok(Value::list(found.iter().map(record).collect())?)
}

fn services(context: &mut Context<'_>, _: &[Value]) -> Outcome {
    let found = match context.fetch(Dependency::Services)? {
        Some(Fetched::Found(Content::ServiceNames(found))) => found,
        Some(Fetched::Found(_)) => return Err(unlike()),
        _ => BTreeMap::new(),
    };
    let record = |(name, tags): (&String, &Vec<String>)| {
        Value::record("CatalogSnippet", vec![("Name", Value::text(name)), ("Tags", Value::texts(tags))])
    };
    Ok(Value::list(found.iter().map(record).collect())?)
}

fn fetch_items(context: &mut Context<'_>, path: &str) -> Result<Option<Option<BTreeMap<String, String>>>, Fault> {
    match context.fetch(Dependency::Variable(path.to_owned()))? {
        Some(Fetched::Found(Content::Items(items))) => Ok(Some(Some(items))),
        Some(Fetched::Found(_)) => Err(unlike()),
        Some(_) => Ok(Some(None)),
        None => Ok(None),
    }
}

/// The items of a variable. If it does not exist, rendering waits for it, as in Nomad.
fn variable(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    let path = path_of(&args[0])?;
    let found = fetch_items(context, &path)?;
    if found == Some(None) {
        context.wait_for(Dependency::Variable(path.clone()));
    }
    let items = found.flatten().unwrap_or_default();
    let item = |(key, value): (&String, &String)| {
        let fields = vec![("Key", Value::text(key)), ("Value", Value::text(value)), ("Path", Value::text(&path))];
        let record = Record { name: "NomadVarItem", fields, shown_as: Some(Value::text(value)) };
        (key.clone(), Value::Record(Arc::new(record)))
    };
    Ok(Value::items(items.iter().map(item).collect())?)
}

/// What a variable's items have besides their own names: `Keys`, `Values`, and `Tuples` with both as `K` and `V`.
pub fn of_items(items: &Map, name: &str) -> Result<Option<Value>, Fault> {
    if !items.is_of_items() {
        return Ok(None);
    }
    let entries = items.entries();
    let text = |item: &Value| match item {
        Value::Record(record) => record.shown_as.clone().unwrap_or(Value::Nil),
        other => other.clone(),
    };
    let tuple =
        |(key, item): (&String, &Value)| Value::record("tuple", vec![("K", Value::text(key)), ("V", text(item))]);
    Ok(Some(match name {
        "Keys" => Value::texts(entries.keys()),
        "Values" => Value::list(entries.values().map(text).collect())?,
        "Tuples" => Value::list(entries.iter().map(tuple).collect())?,
        _ => return Ok(None),
    }))
}

fn variable_exists(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    let path = path_of(&args[0])?;
    Ok(Value::Bool(fetch_items(context, &path)?.flatten().is_some()))
}

fn variables(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    let prefix = args.first().map(string).transpose()?.unwrap_or_default().trim_start_matches('/').to_owned();
    let found = match context.fetch(Dependency::VariablePrefix(prefix))? {
        Some(Fetched::Found(Content::Paths(found))) => found,
        Some(Fetched::Found(_)) => return Err(unlike()),
        _ => Vec::new(),
    };
    let record = |path: &String| {
        let fields = vec![("Path", Value::text(path))];
        Value::Record(Arc::new(Record { name: "NomadVarMeta", fields, shown_as: Some(Value::text(path)) }))
    };
    Ok(Value::list(found.iter().map(record).collect())?)
}

fn node_record(entry: &NodeEntry) -> Value {
    let fields = vec![
        ("ID", Value::text(&entry.id)),
        ("Node", Value::text(&entry.name)),
        ("Address", Value::text(&entry.address)),
        ("Datacenter", Value::text(&entry.datacenter)),
        ("Meta", Value::text_map(&entry.meta)),
    ];
    Value::record("Node", fields)
}

fn fetch_nodes(context: &mut Context<'_>, wanted: Dependency) -> Result<Vec<NodeEntry>, Fault> {
    match context.fetch(wanted)? {
        Some(Fetched::Found(Content::Nodes(found))) => Ok(found),
        Some(Fetched::Found(_)) => Err(unlike()),
        _ => Ok(Vec::new()),
    }
}

/// A node, as the field `.Node` like in consul-template; nil if it does not exist.
fn node(context: &mut Context<'_>, args: &[Value]) -> Outcome {
    let name = args.first().map(string).transpose()?;
    let name = name.and_then(|name| name.split('@').next().map(str::to_owned)).filter(|name| !name.is_empty());
    let found = fetch_nodes(context, Dependency::Node(name))?;
    Ok(found.first().map_or(Value::Nil, |entry| Value::record("CatalogNode", vec![("Node", node_record(entry))])))
}

fn nodes(context: &mut Context<'_>, _: &[Value]) -> Outcome {
    let found = fetch_nodes(context, Dependency::Nodes)?;
    Ok(Value::list(found.iter().map(node_record).collect())?)
}

/// Groups pairs by the first part of their keys, with the second part as the key within each group.
fn by_key(_: &mut Context<'_>, args: &[Value]) -> Outcome {
    let mut groups: BTreeMap<String, BTreeMap<String, Value>> = BTreeMap::new();
    for pair in list(&args[0])? {
        let key = string(record_field_of(pair, "Key")?)?.into_owned();
        if let Some((group, rest)) = key.split_once('/') {
            groups.entry(group.to_owned()).or_default().insert(rest.to_owned(), pair.clone());
        }
    }
    let groups: Result<BTreeMap<String, Value>, _> =
        groups.into_iter().map(|(group, pairs)| Ok::<_, Fault>((group, Value::map(pairs)?))).collect();
    Ok(Value::map(groups?)?)
}

fn by_tag(_: &mut Context<'_>, args: &[Value]) -> Outcome {
    let mut groups = Groups::new();
    for service in list(&args[0])? {
        for tag in list(record_field_of(service, "Tags")?)? {
            groups.entry(string(tag)?.into_owned()).or_default().push(service.clone());
        }
    }
    grouped(groups)
}

/// Groups services by one or more metadata keys: `byMeta "version,rank|int"`, where `|int` sorts
/// numerically.
fn by_meta(_: &mut Context<'_>, args: &[Value]) -> Outcome {
    let keys = string(&args[0])?;
    let mut groups = Groups::new();
    for service in list(&args[1])? {
        let Value::Map(meta) = record_field_of(service, "ServiceMeta")? else { return Err(unlike()) };
        let parts = keys.split(',').map(|key| group_part(meta.entries(), key)).collect::<Result<Vec<_>, _>>()?;
        groups.entry(parts.join("_")).or_default().push(service.clone());
    }
    grouped(groups)
}

/// Part of a group's name, in consul-template's format.
fn group_part(meta: &BTreeMap<String, Value>, key: &str) -> Result<String, Fault> {
    let (name, is_number) = key.strip_suffix("|int").map_or((key, false), |name| (name, true));
    let value = meta.get(name).map(string).transpose()?.filter(|value| !value.is_empty());
    if is_number {
        let value = value.unwrap_or("0".into());
        let number: i64 = value.parse().map_err(|_| Fault::new(format!("the meta {name} is {value:?}, no number")))?;
        return Ok(format!("{number:05}"));
    }
    let value = value.unwrap_or_else(|| format!("_no_{name}_").into());
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '_' | '-');
    Ok(value.chars().map(|letter| if is_plain(letter) { letter } else { '_' }).collect())
}

type Groups = BTreeMap<String, Vec<Value>>;

fn grouped(groups: Groups) -> Outcome {
    let groups: Result<BTreeMap<String, Value>, _> =
        groups.into_iter().map(|(name, services)| Ok::<_, Fault>((name, Value::list(services)?))).collect();
    Ok(Value::map(groups?)?)
}

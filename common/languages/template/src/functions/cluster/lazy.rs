//! Fields that are fetched only when a template reads them. They are costly to provide or change often, so other
//! templates do not depend on them.

use super::{services, variables};
use crate::data::{Content, Dependency, EntryMetadata};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use crate::functions::args::{field, list_of, string};
use crate::functions::{CallResult, json, time};
use ::time::OffsetDateTime;
use ordered::CollectMap;
use serde_json::Value as Json;

/// The fields of a check, in the order of Consul's `HealthCheck`.
const CHECK_FIELDS: [&str; 13] = [
    "Node",
    "CheckID",
    "Name",
    "Status",
    "Notes",
    "Output",
    "ServiceID",
    "ServiceName",
    "ServiceTags",
    "Type",
    "Definition",
    "CreateIndex",
    "ModifyIndex",
];

/// `None` if the value has no such field. While the data is missing, the rendering waits.
pub fn lazy_field(context: &mut Context<'_>, value: &Value, name: &str) -> Result<Option<Value>, EvalError> {
    let result = match (value.kind(), name) {
        ("HealthService", "Checks") => detail(context, value, name, checks),
        ("HealthService", "Weights") => {
            detail(context, value, name, |json| record("Weights", &["Passing", "Warning"], json))
        }
        ("HealthService", "ServiceTaggedAddresses") => detail(context, value, "TaggedAddresses", addresses),
        (_, "AggregatedStatus") if let Value::List(checks) = value => aggregated_status(context, checks.items()),
        ("CatalogNode", "Services") => services::of_node(context, string(field(field(value, "Node")?, "ID")?)?),
        ("KeyPair" | "NomadVarMeta", "CreateIndex") => metadata(context, value).map(|of| number(of.create_index)),
        ("KeyPair" | "NomadVarMeta", "ModifyIndex") => metadata(context, value).map(|of| number(of.modify_index)),
        ("KeyPair", "LockIndex") => metadata(context, value).map(|of| number(of.lock_index)),
        ("KeyPair", "Flags") => metadata(context, value).map(|of| number(of.flags)),
        ("KeyPair", "Session") => metadata(context, value).map(|of| Value::text(of.session)),
        ("NomadVarMeta", "CreateTime") => metadata(context, value).and_then(|of| nano_time(context, of.create_time)),
        ("NomadVarMeta", "ModifyTime") => metadata(context, value).and_then(|of| nano_time(context, of.modify_time)),
        ("NomadVarMeta", "Metadata") => Ok(value.clone()),
        ("NomadVarMeta", "Items") => variables::items(context, string(field(value, "Path")?)?),
        ("NomadVarItem", "Metadata" | "Parent") => variables::parent(context, value),
        _ => return Ok(None),
    };
    let result = result.map_err(|EvalError(reason)| EvalError(format!(".{name}: {reason}")))?;
    context.budget.allocate_deep(&result)?;
    Ok(Some(result))
}

fn source(value: &Value) -> Result<&Dependency, EvalError> {
    let source = if let Value::Record(record) = value { record.source.as_deref() } else { None };
    source.ok_or_else(|| EvalError::new("expected the result of a query"))
}

/// One field of an instance's details.
fn detail(context: &mut Context<'_>, instance: &Value, key: &str, convert: fn(&Json) -> CallResult) -> CallResult {
    let name = match source(instance)? {
        Dependency::Service { name, .. } | Dependency::Connect { name, .. } => name,
        Dependency::Imported { .. } => {
            return Err(EvalError::new("not known for services of other regions; remove it"));
        }
        _ => return Err(EvalError::unexpected_content()),
    };
    context.budget.step(20 + name.len() / 8)?;
    let wanted = Dependency::InstanceDetails { name: name.clone(), checks: key == "Checks" };
    let content = context.fetch_shared(&wanted)?;
    let details = match content.as_deref() {
        Some(Content::InstanceDetails(all)) => all.get(string(field(instance, "ID")?)?),
        Some(_) => return Err(EvalError::unexpected_content()),
        None => None,
    };
    // The instances and their details arrive separately, so one of the two may be behind for a moment.
    let Some(details) = details else {
        context.wait_for(&wanted);
        return Ok(Value::Nil);
    };
    convert(&details[key])
}

/// A record with those of the fields that the object has.
fn record(name: &'static str, fields: &[&'static str], object: &Json) -> CallResult {
    let present = fields.iter().filter_map(|field| Some((*field, object.get(field)?)));
    let converted =
        present.map(|(field, json)| Ok((field, json::value_of(json, |json| json.as_i64().map(Value::Int))?)));
    Ok(Value::record(name, converted.collect::<Result<_, EvalError>>()?))
}

fn checks(all: &Json) -> CallResult {
    let checks = all.as_array().into_iter().flatten().map(|check| record("HealthCheck", &CHECK_FIELDS, check));
    list_of(checks.collect::<Result<_, _>>()?)
}

fn addresses(all: &Json) -> CallResult {
    let address = |at: &Json| Value::address(at["Address"].as_str().unwrap_or(""), at["Port"].as_i64().unwrap_or(0));
    let entries = all.as_object().into_iter().flatten().map(|(tag, at)| (tag.clone(), address(at)));
    Ok(Value::addresses(entries.collect_map())?)
}

/// The worst status of the checks.
fn aggregated_status(context: &mut Context<'_>, checks: &[Value]) -> CallResult {
    context.budget.step(checks.len() * 4)?;
    let states: Vec<&str> = checks.iter().map(|check| string(field(check, "Status")?)).collect::<Result<_, _>>()?;
    Ok(Value::text(["critical", "warning"].into_iter().find(|state| states.contains(state)).unwrap_or("passing")))
}

/// The metadata of a key or variable. Empty while the rendering waits for it.
fn metadata(context: &mut Context<'_>, entry: &Value) -> Result<EntryMetadata, EvalError> {
    let path = string(field(entry, "Path")?)?;
    context.budget.step(20 + path.len() / 8)?;
    let wanted = Dependency::Metadata(Box::new(source(entry)?.clone()));
    let found = match context.fetch_shared(&wanted)?.as_deref() {
        Some(Content::Metadata(all)) => all.get(path).cloned(),
        Some(_) => return Err(EvalError::unexpected_content()),
        None => None,
    };
    if found.is_none() {
        context.wait_for(&wanted);
    }
    Ok(found.unwrap_or_default())
}

/// Flags use all 64 bits, which integers of templates do not have.
fn number(number: u64) -> Value {
    match i64::try_from(number) {
        Ok(number) => Value::Int(number),
        Err(_) => Value::exact_number(&number.to_string()),
    }
}

/// Is shown as a time, and has that time as `.Time`.
fn nano_time(context: &mut Context<'_>, nanos: u64) -> CallResult {
    let at = OffsetDateTime::from_unix_timestamp_nanos(nanos.into()).map_err(|_| time::out_of_range())?;
    let at = time::value(context, at)?;
    let shown = string(at.plain())?.to_owned();
    Ok(Value::shown_record("nanoTime", vec![("Time", at)], &shown))
}

//! Functions that read the cluster's variables.

use super::query::{Query, check_region, optional, scope};
use crate::data::{Content, Dependency};
use crate::eval::context::{Context, EvalError};
use crate::eval::value::{Map, Value};
use crate::functions::args::{field, list_of, string};
use crate::functions::{CallResult, Cost, Table};
use ordered::CollectMap;
use std::sync::Arc;

pub const TABLES: &[Table] = &[(
    Cost::Query,
    &[
        ("nomadVar", 1, 1, variable),
        ("nomadVarExists", 1, 1, |c, args| {
            let wanted = Dependency::Variable(path_of(c, &args[0])?.to_owned());
            Ok(Value::Bool(c.fetch(&wanted)?.is_some()))
        }),
        ("nomadVarList", 0, 1, |c, args| list_of(variables(c, args)?.1)),
        ("nomadVarListSafe", 0, 1, |c, args| {
            let (wanted, records) = variables(c, args)?;
            if records.is_empty() {
                c.wait_for(&wanted);
            }
            list_of(records)
        }),
    ],
)];

/// The methods of a variable's items: `Keys`, `Values`, `Tuples` with both as `K` and `V`, `ItemsMap`, `Metadata` and
/// `Parent`. `None` for other names and other maps.
pub fn items_method(context: &mut Context<'_>, items: &Map, name: &str) -> Result<Option<Value>, EvalError> {
    if !items.is_variable_items() {
        return Ok(None);
    }
    let entries = items.entries();
    let pairs = entries.iter().map(|(key, item)| (key, item.plain().clone()));
    let result = match name {
        "Keys" => Value::texts(entries.keys()),
        "Values" => Value::list(pairs.map(|(_, value)| value).collect())?,
        "Tuples" => Value::list(pairs.map(|(key, value)| tuple(key, value)).collect())?,
        _ if entries.contains_key(name) => return Ok(None),
        "ItemsMap" => Value::map(pairs.map(|(key, value)| (key.clone(), value)).collect_map())?,
        "Metadata" | "Parent" => match entries.values().next() {
            Some(item) => parent(context, item)?,
            None => Value::Nil,
        },
        _ => return Ok(None),
    };
    context.budget.allocate_deep(&result)?;
    Ok(Some(result))
}

fn tuple(key: &str, value: Value) -> Value {
    Value::record("tuple", vec![("K", Value::text(key)), ("V", value)])
}

/// The variable that an item belongs to.
pub fn parent(context: &mut Context<'_>, item: &Value) -> CallResult {
    let path = string(field(item, "Path")?)?;
    Ok(metadata(&scope(context)?.namespace, path).with_source(&Arc::new(Dependency::Variable(path.to_owned()))))
}

/// Parses `path@namespace.region`. The servers give a task only the variables of its job's namespace, which is
/// therefore also what `*` means.
fn parse<'a>(context: &mut Context<'_>, text: &'a str) -> Result<Query<'a>, EvalError> {
    let text = text.trim();
    let (text, star_region) = text.split_once("@*.").map_or((text, None), |(path, region)| (path, Some(region)));
    let query = Query::parse(text, "@")?;
    let location = query.location.unwrap_or("*");
    let (namespace, region) =
        location.split_once('.').map_or((location, star_region), |(own, region)| (own, Some(region)));
    check_region(context, region)?;
    if namespace != "*" {
        let own = scope(context)?.namespace;
        if namespace != own {
            return Err(EvalError(format!(
                "cannot read variables of namespace {namespace:?}; a task reads only those of its job's namespace, \
                 {own:?}"
            )));
        }
    }
    Ok(query)
}

fn path_of<'a>(context: &mut Context<'_>, value: &'a Value) -> Result<&'a str, EvalError> {
    let text = string(value)?;
    if text.contains("@*") {
        return Err(EvalError::new("`@*` is valid only for lists of variables; name the namespace"));
    }
    match parse(context, text)?.subject.trim_matches('/') {
        "" => Err(EvalError::new("the path is empty")),
        path => Ok(path),
    }
}

/// The items of a variable. If it does not exist, rendering waits for it, as in Nomad.
fn variable(context: &mut Context<'_>, args: &[Value]) -> CallResult {
    let path = path_of(context, &args[0])?;
    items(context, path)
}

pub fn items(context: &mut Context<'_>, path: &str) -> CallResult {
    let items = match context.require(&Dependency::Variable(path.to_owned()))? {
        Some(Content::Items(items)) => items,
        Some(_) => return Err(EvalError::unexpected_content()),
        None => Default::default(),
    };
    let item = |(key, value): (String, String)| {
        let fields = vec![("Key", Value::text(&key)), ("Value", Value::text(&value)), ("Path", Value::text(path))];
        (key, Value::shown_record("NomadVarItem", fields, &value))
    };
    Ok(Value::items(items.into_iter().map(item).collect_map())?)
}

fn variables(context: &mut Context<'_>, args: &[Value]) -> Result<(Dependency, Vec<Value>), EvalError> {
    let prefix = parse(context, optional(args)?)?.subject.trim_start_matches('/');
    let wanted = Dependency::VariablePrefix(prefix.to_owned());
    let paths = match context.fetch(&wanted)? {
        Some(Content::Paths(paths)) => paths,
        Some(_) => return Err(EvalError::unexpected_content()),
        None => Vec::new(),
    };
    let namespace = scope(context)?.namespace;
    let source = Arc::new(wanted.clone());
    Ok((wanted, paths.iter().map(|path| metadata(&namespace, path).with_source(&source)).collect()))
}

fn metadata(namespace: &str, path: &str) -> Value {
    Value::shown_record("NomadVarMeta", vec![("Namespace", Value::text(namespace)), ("Path", Value::text(path))], path)
}

//! The table of functions, with the number of arguments that each accepts and what a call costs.

mod args;
mod builtin;
mod cluster;
mod codec;
mod collections;
mod json;
mod math;
mod scratch;
mod sockaddr;
mod sprig;
mod text;
mod time;
mod vault;

pub use cluster::{items_method, lazy_field};

use crate::eval::budget::COPIED_BYTES_PER_STEP;
use crate::eval::context::{Context, EvalError};
use crate::eval::value::Value;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

pub type CallResult = Result<Value, EvalError>;
type Implementation = fn(&mut Context<'_>, &[Value]) -> CallResult;

/// Name, minimum and maximum number of arguments, implementation.
type Entry = (&'static str, usize, usize, Implementation);

/// Functions of the same cost.
type Table = (Cost, &'static [Entry]);

const MANY: usize = usize::MAX;

/// What is charged for the arguments before a call. A function charges for anything beyond that itself, except for the
/// memory of the outermost level of its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cost {
    /// Does not depend on the size of lists and maps. Texts may be compared or copied.
    Constant,
    /// Visits the elements of lists and maps, but does not look into them.
    Shallow,
    /// Visits everything, and compares or copies texts.
    Deep,
    /// Passes over texts in a tight loop, such as a digest.
    Stream,
    /// Visits everything, and processes texts character by character.
    Scan,
    /// Requests data. The result is reused for the same arguments.
    Query,
}

/// The functions of Go and consul-template.
const TABLES: [&[Table]; 10] = [
    builtin::TABLES,
    codec::TABLES,
    collections::TABLES,
    json::TABLES,
    math::TABLES,
    scratch::TABLES,
    sockaddr::TABLES,
    text::TABLES,
    time::TABLES,
    vault::TABLES,
];

/// Functions of consul-template and sprig that are deliberately not supported, with the reason.
const UNSUPPORTED: [(&str, &str); 10] = [
    ("caRoots caLeaf", "tasks get no certificates of the service mesh; use `upstreams` in a `connect` block"),
    ("plugin", "templates cannot run programs; use a prestart task"),
    ("writeToFile", "a template writes only its own destination; add a template block for each file"),
    ("spew_dump spew_printf spew_sdump spew_sprintf", "debugging output is not supported; use toJSONPretty"),
    ("getHostByName", "templates do not query DNS; use `service`, or let the task resolve the name"),
    ("call", "there are no function values to call"),
    ("exportedServices importedServices partitions peerings", "admin partitions and peering are not supported"),
    (
        "uuidv4 randAlpha randAlphaNum randAscii randBytes randInt randNumeric shuffle bcrypt htpasswd encryptAES",
        "random values are not supported, because each rendering would differ; store the value in a variable",
    ),
    (
        "genPrivateKey genCA genCAWithKey genSelfSignedCert genSelfSignedCertWithKey genSignedCert \
         genSignedCertWithKey buildCustomCert",
        "templates cannot create keys and certificates; get them from Vault with pkiCert",
    ),
    ("decryptAES derivePassword", "this function is not supported; store the value in a variable or in Vault"),
];

static BY_NAME: LazyLock<BTreeMap<String, Function>> = LazyLock::new(|| {
    let mut all = BTreeMap::new();
    for function in functions_of(&sprig::TABLES) {
        for name in sprig::names_of(function.name) {
            all.insert(format!("sprig_{name}"), function);
            all.insert(name, function);
        }
    }
    // For names that sprig has as well, job files mean these.
    for function in functions_of(&TABLES).chain(functions_of(&cluster::TABLES)) {
        all.insert(function.name.to_owned(), function);
    }
    all
});

#[derive(Clone, Copy, Debug)]
pub struct Function {
    pub name: &'static str,
    entry: &'static Entry,
    cost: Cost,
}

pub fn find(name: &str) -> Option<Function> {
    BY_NAME.get(name).copied()
}

/// Why there is no function of this name.
pub fn undefined_reason(name: &str) -> String {
    let plain = name.strip_prefix("sprig_").unwrap_or(name);
    for (names, reason) in UNSUPPORTED {
        if names.split(' ').any(|refused| refused == plain) {
            return format!("{name}: {reason}");
        }
    }
    format!("function {name:?} is not defined")
}

/// One name of each function, with the numbers of arguments that it accepts.
#[cfg(test)]
pub fn signatures() -> impl Iterator<Item = (&'static str, std::ops::RangeInclusive<usize>)> {
    let own = functions_of(&TABLES).chain(functions_of(&cluster::TABLES)).map(|function| (function.name, function));
    let sprig = BY_NAME.iter().filter(|(name, function)| name.strip_prefix("sprig_") == Some(function.name));
    let all = own.chain(sprig.map(|(name, function)| (name.as_str(), *function)));
    all.map(|(name, function)| (name, function.entry.1..=function.entry.2))
}

/// Calls a method, or reports that the value has no such field.
pub fn call_method(context: &mut Context<'_>, receiver: &Value, name: &str, args: &[Value]) -> CallResult {
    match receiver {
        Value::Scratch(values) => {
            charge(context, Cost::Constant, args)?;
            scratch::call(context, values, name, args)
        }
        Value::Record(record) => {
            charge(context, Cost::Scan, args)?;
            if let Some(result) = time::method(context, receiver, name, args)? {
                context.budget.allocate_value(result.new_bytes())?;
                return Ok(result);
            }
            if record.field(name).is_some() {
                return Err(EvalError(format!("`.{name}` takes no arguments: it is not a function")));
            }
            let known = record.fields.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
            Err(EvalError(format!("{} has no field {name}; it has {known}", record.name)))
        }
        _ => Err(EvalError(format!("`.{name}` takes no arguments: it is not a function"))),
    }
}

impl Function {
    /// Whether the function requests data from Vault.
    pub fn uses_vault(self) -> bool {
        functions_of(&[vault::TABLES]).any(|known| known.name == self.name)
    }

    pub fn call(self, context: &mut Context<'_>, args: &[Value]) -> CallResult {
        self.check_count(args.len())?;
        let scanned_bytes = charge(context, self.cost, args)?;
        if self.cost == Cost::Query {
            return self.query(context, args);
        }
        let result = (self.entry.3)(context, args)?;
        context.budget.allocate_value(result.new_bytes())?;
        if self.cost == Cost::Scan && matches!(result, Value::Text(_)) {
            // Escaping a character takes much longer than copying it.
            context.budget.step(result.new_bytes().saturating_sub(scanned_bytes) / 2)?;
        }
        Ok(result)
    }

    fn check_count(self, count: usize) -> Result<(), EvalError> {
        let expected = match (self.entry.1, self.entry.2) {
            (min, max) if (min..=max).contains(&count) => return Ok(()),
            (min, max) if min == max => format!("{min}"),
            (min, MANY) => format!("at least {min}"),
            (min, max) => format!("{min} to {max}"),
        };
        Err(EvalError(format!("takes {expected} arguments, not {count}")))
    }

    fn query(self, context: &mut Context<'_>, args: &[Value]) -> CallResult {
        // Only calls whose arguments are all texts are cached.
        let key = all_texts(args).map(|texts| (self.name, texts));
        if let Some(key) = &key
            && let Some(result) = context.query_results.get(key)
        {
            return Ok(result.clone());
        }
        let result = (self.entry.3)(context, args)?;
        context.budget.allocate_deep(&result)?;
        if let Some(key) = key {
            context.query_results.insert(key, result.clone());
        }
        Ok(result)
    }
}

fn functions_of<'a>(groups: &'a [&'static [Table]]) -> impl Iterator<Item = Function> + 'a {
    let tables = groups.iter().copied().flatten();
    tables.flat_map(|&(cost, entries)| entries.iter().map(move |entry| Function { name: entry.0, entry, cost }))
}

fn all_texts(args: &[Value]) -> Option<Vec<Arc<[u8]>>> {
    let mut texts = Vec::new();
    for arg in args {
        let Value::Text(text) = arg else { return None };
        texts.push(Arc::clone(text));
    }
    Some(texts)
}

/// Charges for a call. Returns how many bytes of text it has charged as scanned.
fn charge(context: &mut Context<'_>, cost: Cost, args: &[Value]) -> Result<usize, EvalError> {
    let budget = &mut context.budget;
    budget.step(3)?;
    match cost {
        Cost::Constant | Cost::Shallow => {
            for arg in args {
                budget.step(outermost_steps(arg, cost))?;
            }
            Ok(0)
        }
        Cost::Deep => {
            let extent = budget.traverse(args)?;
            budget.step(4 + 2 * extent.values)?;
            Ok(0)
        }
        Cost::Stream => {
            let extent = budget.traverse(args)?;
            budget.step(16 + extent.text_bytes / 16)?;
            Ok(0)
        }
        Cost::Scan | Cost::Query => {
            let extent = budget.traverse(args)?;
            budget.step(4 + extent.values * 3 + extent.text_bytes / 2)?;
            Ok(extent.text_bytes)
        }
    }
}

/// The steps for an argument itself, without the values in it.
fn outermost_steps(arg: &Value, cost: Cost) -> usize {
    match (arg.plain(), cost) {
        (Value::Text(text), _) => text.len() / COPIED_BYTES_PER_STEP,
        (Value::List(list), Cost::Shallow) => list.items().len() / 2,
        (Value::Map(map), Cost::Shallow) => map.entries().keys().map(|key| 3 + key.len() / COPIED_BYTES_PER_STEP).sum(),
        _ => 0,
    }
}

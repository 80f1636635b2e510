//! `variable` blocks, and the values supplied for them.

use crate::budget::{BudgetExceeded, STEP};
use crate::eval::{Scope, Value};
use crate::functions;
use crate::section::{BlockSchema, Section, nearest_work};
use crate::source::Source;
use crate::syntax;
use hcl_edit::expr::Expression;
use hcl_edit::structure::{Block, Structure};
use hcl_edit::{Decorated, Ident};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use thiserror::Error;
use usertext::nearest;

pub(crate) const VARIABLE: BlockSchema = BlockSchema {
    name: "variable",
    keys: &["type", "default", "description", "sensitive"],
    blocks: &["validation"],
    unsupported: &["nullable"],
    default_only: &[],
};
pub(crate) const VALIDATION: BlockSchema = BlockSchema {
    name: "validation",
    keys: &["condition", "error_message"],
    blocks: &[],
    unsupported: &[],
    default_only: &[],
};

/// Values for the variables of a job file. Later assignments take precedence.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// The namespace for jobs that do not specify one; empty means `default`.
    pub namespace: String,
    /// Access for `file("…")`, `uuidv4()` and similar functions, which fail if this is `None`.
    pub host: Option<HostAccess>,
    /// Whether values for variables that the file does not declare are ignored instead of rejected.
    pub is_lenient: bool,
    /// Whether the file is read as HCL1 even if it is valid HCL2.
    pub is_hcl1: bool,
    values: BTreeMap<String, Input>,
    fallbacks: BTreeMap<String, Input>,
}

/// Access to the host on which the job file is parsed, for its functions.
#[derive(Clone, Debug)]
pub struct HostAccess {
    /// The directory that relative paths refer to: that of the job file.
    pub dir: PathBuf,
    /// The working directory, for `abspath`.
    pub current_dir: PathBuf,
    pub home: Option<PathBuf>,
    /// Returns the contents of a file, or why it cannot be read.
    pub read: fn(&Path) -> io::Result<Vec<u8>>,
    /// Returns the paths of all files below a directory, relative to it and sorted.
    pub list: fn(&Path) -> io::Result<Vec<String>>,
    pub random: fn() -> io::Result<[u8; 16]>,
}

#[derive(Clone, Debug)]
enum Input {
    /// As a user wrote it: text, or an expression if the variable's type is a list or a map.
    Raw(String),
    Value(Value),
}

/// Why the values of variables were rejected.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{origin}: {reason}")]
pub struct InputError {
    pub origin: String,
    pub reason: String,
}

/// Why a variable's value cannot be used.
#[derive(Debug, Error)]
enum ValueError {
    #[error(transparent)]
    Budget(#[from] BudgetExceeded),
    #[error("the supplied value is not a valid expression: {0}")]
    Syntax(String),
    #[error("invalid supplied value: {0}")]
    Evaluation(String),
    #[error("variable `{name}` must be of type {expected}, not {actual}")]
    Type { name: String, expected: String, actual: &'static str },
}

impl Inputs {
    /// Sets a variable from an assignment `name=value`.
    pub fn set(&mut self, assignment: &str) -> Result<(), InputError> {
        let problem = || InputError {
            origin: assignment.to_owned(),
            reason: "invalid variable assignment: expected `name=value`".to_owned(),
        };
        let (name, value) = assignment.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or_else(problem)?;
        self.values.insert(name.to_owned(), Input::Raw(value.to_owned()));
        Ok(())
    }

    /// Sets a fallback value, which is used only if the file declares the variable and nothing else sets it.
    pub fn set_fallback(&mut self, name: &str, value: &str) {
        self.fallbacks.insert(name.to_owned(), Input::Raw(value.to_owned()));
    }

    /// Reads a file with lines of the form `name = value`, or with a JSON object.
    pub fn read_file(&mut self, name: &str, text: &str) -> Result<(), InputError> {
        let problem = |reason: String| InputError { origin: name.to_owned(), reason };
        let text = &*usertext::encoding::normalize(text);
        if usertext::json::is_object(text) {
            let fields: serde_json::Map<_, _> =
                serde_json::from_str(text).map_err(|error| problem(format!("invalid JSON: {error}")))?;
            // In HCL's JSON syntax, the key "//" is a comment.
            for (name, value) in fields {
                if name != "//" {
                    self.values.insert(name, Input::Value(functions::from_json(&value)));
                }
            }
            return Ok(());
        }

        let mut scope = Scope::default();
        crate::parse_cost::charge(text, &mut scope.budget).map_err(|limit| problem(limit.to_string()))?;
        let body = syntax::parse_body(text).map_err(|error| {
            let place = error.location();
            problem(format!("{}:{}: {}", place.line(), place.column(), error.message()))
        })?;
        let mut source = Source::new(text);
        for structure in &body {
            match structure {
                Structure::Attribute(attribute) => {
                    if let Some(value) = scope.value(&attribute.value, &mut source) {
                        self.values.insert(attribute.key.as_str().to_owned(), Input::Value(value));
                    }
                }
                Structure::Block(block) => {
                    source.problem(&block.ident, "a variable file may contain only `name = value`")
                }
            }
        }
        match source.into_problems().into_iter().next() {
            None => Ok(()),
            Some(first) => Err(problem(format!("{}:{}: {}", first.line, first.column, first.message))),
        }
    }
}

/// Declares all variables of the file and sets their values.
pub(crate) fn read<'b>(file: &Section<'b>, inputs: &Inputs, scope: &mut Scope<'b>, source: &mut Source<'_>) {
    let mut declared: BTreeSet<&str> = BTreeSet::new();
    for block in file.all("variable") {
        declared.extend(block.labels.first().map(|label| label.as_str()));
        variable(block, inputs, scope, source);
    }
    // The short form: a `variables` block with names and defaults.
    for variable in file.all("variables").flat_map(|block| block.body.attributes()) {
        declared.insert(variable.key.as_str());
        let default = Some(&variable.value);
        let short = Declaration { at: &variable.key, name: variable.key.as_str(), kind: None, default };
        resolve(&short, inputs, scope, source);
    }
    for name in inputs.values.keys().filter(|name| !inputs.is_lenient && !declared.contains(name.as_str())) {
        if source.is_full() {
            break;
        }
        let is_affordable = scope.budget.charge(nearest_work(name, declared.len())).is_ok();
        let hint = if is_affordable && let Some(similar) = nearest(name, declared.iter().copied()) {
            format!("did you mean `{similar}`?")
        } else {
            format!("declare it: `variable \"{name}\" {{}}`")
        };
        source.file_problem(&format!("a value is set for `{name}`, which is not a variable of this file"), &hint);
    }
}

fn variable<'b>(block: &'b Block, inputs: &Inputs, scope: &mut Scope<'b>, source: &mut Source<'_>) {
    let section = Section::read(&block.body, &VARIABLE, source);
    let [name] = block.labels.as_slice() else {
        return source.problem(&block.ident, "`variable` requires one label: write `variable \"name\" { … }`");
    };
    let kind = section.get("type").and_then(type_name);
    if kind == Some("set") {
        scope.sets.insert(name.as_str().to_owned());
    }
    let declared = Declaration { at: &block.ident, name: name.as_str(), kind, default: section.get("default") };
    resolve(&declared, inputs, scope, source);
    if scope.variables.contains_key(name.as_str()) {
        for rule in section.all("validation") {
            validate(rule, name.as_str(), scope, source);
        }
    }
}

/// Rejects a variable's value if the condition of a `validation` block is false.
fn validate(rule: &Block, variable: &str, scope: &mut Scope<'_>, source: &mut Source<'_>) {
    let section = Section::read(&rule.body, &VALIDATION, source);
    let Some(at) = section.get("condition") else {
        return source.problem(&rule.ident, "`validation` needs `condition`");
    };
    let Some(condition) = scope.value(at, source) else { return };
    match condition.bool() {
        Some(true) => {}
        Some(false) => {
            let message = section.get("error_message").and_then(|text| scope.value(text, source)?.text());
            let message = message.unwrap_or_else(|| "the condition is false".to_owned());
            source.problem(&rule.ident, format!("invalid value for variable `{variable}`: {message}"));
        }
        None => source.problem(at, format!("a condition must be a boolean, not {}", condition.kind())),
    }
}

struct Declaration<'d> {
    at: &'d Decorated<Ident>,
    name: &'d str,
    kind: Option<&'d str>,
    default: Option<&'d Expression>,
}

/// Determines the value of a variable.
fn resolve(declared: &Declaration<'_>, inputs: &Inputs, scope: &mut Scope<'_>, source: &mut Source<'_>) {
    let Declaration { at, name, kind, default } = *declared;
    let default = default.map(|default| scope.value(default, source));
    // From here on, a missing value has already been reported.
    scope.declared.insert(name.to_owned());
    // Without a type, the variable has the type of its default.
    let of_default = default.as_ref().and_then(Option::as_ref).map(type_of);
    let kind = kind.or(of_default).unwrap_or("any");
    let input = inputs.values.get(name).or(inputs.fallbacks.get(name));
    // A file may declare a variable many times, and each declaration copies or parses the value.
    let work = match input {
        Some(Input::Value(value)) => value.bytes() * 8,
        Some(Input::Raw(text)) if is_collection(kind) => text.len() * STEP / 4,
        Some(Input::Raw(text)) => text.len(),
        None => 0,
    };
    if !scope.try_charge(work, at, source) {
        return;
    }
    if let Some(Input::Raw(text)) = input.filter(|_| !inputs.values.contains_key(name)) {
        source.used_fallbacks.insert(name.to_owned(), text.clone());
    }
    let value = match (input, default) {
        (Some(Input::Value(value)), _) => Ok(value.clone()),
        (Some(Input::Raw(text)), _) => parse_raw(text, kind, scope),
        (None, Some(Some(default))) => Ok(default),
        // The problem with the default has already been reported.
        (None, Some(None)) => return,
        (None, None) => {
            let message = format!("variable `{name}` has no default and no value");
            let hint = format!("set it with -var {name}=…, or add `default`");
            return source.problem_with_hint(at, message, hint);
        }
    };
    let value = match value {
        Ok(value) => value,
        Err(error) => return source.problem(at, error),
    };
    let Some(converted) = convert(&value, kind) else {
        let error = ValueError::Type { name: name.to_owned(), expected: kind.to_owned(), actual: value.kind() };
        return source.problem(at, error);
    };
    scope.variables.insert(name.to_owned(), Rc::new(converted));
}

/// Converts a value that a user wrote, given the variable's type: collections are parsed as
/// expressions, everything else is text.
fn parse_raw(text: &str, kind: &str, file: &mut Scope<'_>) -> Result<Value, ValueError> {
    if !is_collection(kind) {
        return Ok(Value::Text(text.to_owned()));
    }
    crate::parse_cost::charge(text, &mut file.budget)?;
    let expression = syntax::parse_expression(text).map_err(|error| ValueError::Syntax(error.message().to_owned()))?;
    let mut source = Source::new(text);
    // The value sees none of the file's names, but shares its budget.
    let mut scope = Scope::default();
    scope.budget = std::mem::take(&mut file.budget);
    let value = scope.value(&expression, &mut source);
    file.budget = scope.budget;
    if let Some(value) = value {
        return Ok(value);
    }
    let first = source.into_problems().into_iter().next();
    Err(ValueError::Evaluation(first.map(|problem| problem.message).unwrap_or_default()))
}

/// The outermost word of a type such as `string`, `list(string)` or `object({…})`.
pub(crate) fn type_name(expression: &Expression) -> Option<&str> {
    match expression {
        Expression::Variable(name) => Some(name.as_str()),
        Expression::FuncCall(call) => Some(call.name.name.as_str()),
        Expression::String(text) => Some(text.as_str()),
        _ => None,
    }
}

fn type_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "any",
        Value::Bool(_) => "bool",
        Value::Number(_) | Value::BigInt(_) => "number",
        Value::Text(_) => "string",
        Value::List(_) => "list",
        Value::Map(_) => "map",
    }
}

fn is_collection(kind: &str) -> bool {
    matches!(kind, "list" | "set" | "tuple" | "map" | "object")
}

pub(crate) fn convert(value: &Value, kind: &str) -> Option<Value> {
    match (kind, value) {
        (_, Value::Null) => Some(Value::Null),
        ("string", value) => value.text().map(Value::Text),
        ("number", value) => value.numeric(),
        ("bool", value) => value.bool().map(Value::Bool),
        ("set", Value::List(items)) => Some(functions::set(items)),
        ("list" | "tuple", Value::List(_)) | ("map" | "object", Value::Map(_)) => Some(value.clone()),
        (kind, value) if !is_collection(kind) => Some(value.clone()),
        _ => None,
    }
}

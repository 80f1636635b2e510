//! Turns a job file in HCL1, the syntax before Nomad 1.0, into the tree that a file in HCL2 has.
//!
//! Only the parser can give the nodes of that tree a position. So the structure is written as HCL2, with a number in the
//! place of each key and string, and parsed; then the numbers are replaced. `${…}` thus stays plain text, as in HCL1.

use crate::budget::{Budget, BudgetExceeded, comparison_work};
use crate::key_types::{KeyType, key_type};
use hcl_edit::structure::{Body, Structure};
use hcl_edit::visit_mut::VisitMut;
use hcl_edit::{Decorated, Ident};
use hcl1::{Item, Key, Kind, Object, Position, Value};
use ordered::CollectMap;
use std::collections::BTreeMap;

/// An HCL1 file as HCL2.
#[derive(Default)]
pub(crate) struct Skeleton<'t> {
    pub(crate) text: String,
    /// Offsets in `text`, ascending, each with the position in the file that it stands for.
    pub(crate) origins: Vec<(usize, Position)>,
    strings: Vec<&'t str>,
}

/// How the values in a block are converted.
#[derive(Clone, Copy)]
enum Context<'t> {
    /// By the types of this block's keys.
    Block(&'t str),
    /// To text, as in `env`.
    Map,
    /// Not at all, as in a driver's `config`.
    Verbatim,
}

impl<'t> Skeleton<'t> {
    pub(crate) fn of(file: &'t Object) -> Self {
        let mut skeleton = Self::default();
        skeleton.object(file, Context::Block(""));
        skeleton
    }

    /// Puts the keys and strings into the parsed skeleton.
    pub(crate) fn fill(&self, body: Body, budget: &mut Budget) -> Result<Body, BudgetExceeded> {
        budget.charge(comparison_work(body.attributes().count()))?;
        let mut filled = Vec::with_capacity(body.len());
        let mut strings = Strings(&self.strings);
        for mut structure in body {
            match &mut structure {
                Structure::Attribute(attribute) => {
                    strings.visit_ident_mut(&mut attribute.key);
                    strings.visit_expr_mut(&mut attribute.value);
                }
                Structure::Block(block) => {
                    strings.visit_ident_mut(&mut block.ident);
                    for label in &mut block.labels {
                        strings.visit_block_label_mut(label);
                    }
                    block.body = self.fill(std::mem::take(&mut block.body), budget)?;
                }
            }
            filled.push(structure);
        }
        Ok(Body::from(filled))
    }

    /// `a = { … }` is a block, and so is each object of `a = [{ … }, { … }]`. Of repeated other keys, the last one counts.
    fn object(&mut self, object: &'t Object, context: Context<'t>) {
        let last: BTreeMap<&str, usize> =
            object.items.iter().enumerate().map(|(at, item)| (&*item.key.name, at)).collect_map();
        for (at, item) in object.items.iter().enumerate() {
            match blocks(&item.value) {
                Some(blocks) => {
                    for block in blocks {
                        self.block(item, block, context);
                    }
                }
                None if last.get(&*item.key.name) == Some(&at) => self.attribute(item, context),
                None => {}
            }
        }
    }

    fn block(&mut self, item: &'t Item, body: &'t Object, outer: Context<'t>) {
        self.key(&item.key);
        for label in &item.labels {
            self.string(&label.name, label.position);
        }
        self.text.push_str("{\n");
        let inner = match (outer, item.key.name.as_str()) {
            (Context::Verbatim, _) | (_, "config" | "policy") => Context::Verbatim,
            (Context::Block(block), name) if key_type(block, name) == KeyType::Map => Context::Map,
            (_, name) => Context::Block(name),
        };
        self.object(body, inner);
        self.text.push_str("}\n");
    }

    /// Writes a value with the conversions that Nomad applies to HCL1.
    fn attribute(&mut self, Item { key, value, .. }: &'t Item, context: Context<'t>) {
        self.key(key);
        self.text.push('=');
        let wanted = match context {
            Context::Block(block) => Some(key_type(block, &key.name)),
            Context::Map => Some(KeyType::Text),
            Context::Verbatim => None,
        };
        let flag = match (&value.kind, wanted) {
            (Kind::Int(number), Some(KeyType::Bool)) => Some(*number != 0),
            (Kind::String(text), Some(KeyType::Bool)) => usertext::scalar::go_bool(text).ok(),
            _ => None,
        };
        match (&value.kind, wanted, flag) {
            (_, _, Some(flag)) => self.word(&flag.to_string(), value.position),
            (Kind::Bool(flag), Some(KeyType::Text), _) => self.string(if *flag { "1" } else { "0" }, value.position),
            (Kind::String(_) | Kind::Int(_) | Kind::Float(_), Some(KeyType::List), _) => {
                self.list(std::slice::from_ref(value), value.position);
            }
            _ => self.value(value),
        }
        self.text.push('\n');
    }

    fn value(&mut self, value: &'t Value) {
        match &value.kind {
            Kind::Bool(flag) => self.word(&flag.to_string(), value.position),
            Kind::Int(number) => self.word(&number.to_string(), value.position),
            Kind::Float(number) => self.word(&format!("{number:?}"), value.position),
            Kind::String(text) => self.string(text, value.position),
            Kind::List(items) => self.list(items, value.position),
            // No key takes objects beside other values, so its content does not matter for the error.
            Kind::Object(_) => self.word("{}", value.position),
        }
    }

    fn list(&mut self, items: &'t [Value], position: Position) {
        self.word("[", position);
        for item in items {
            self.value(item);
            self.text.push(',');
        }
        self.text.push(']');
    }

    fn key(&mut self, key: &'t Key) {
        self.word(&format!("k{} ", self.strings.len()), key.position);
        self.strings.push(&key.name);
    }

    fn string(&mut self, text: &'t str, position: Position) {
        self.word(&format!("\"{}\"", self.strings.len()), position);
        self.strings.push(text);
    }

    fn word(&mut self, word: &str, position: Position) {
        self.origins.push((self.text.len(), position));
        self.text.push_str(word);
    }
}

/// Whether a file has what only HCL2 gives a meaning to. Reading it as HCL1 would hide a mistake.
pub(crate) fn has_hcl2_features(object: &Object) -> bool {
    let is_hcl2_block =
        |item: &Item| matches!(&*item.key.name, "variable" | "variables" | "locals" | "dynamic") && !item.assigned;
    object.items.iter().any(|item| is_hcl2_block(item) || has_expressions(&item.value))
}

fn has_expressions(value: &Value) -> bool {
    match &value.kind {
        Kind::String(text) => {
            text.contains("$${")
                || text.split("${").skip(1).any(starts_expression)
                || text.split("%{").skip(1).any(starts_directive)
        }
        Kind::List(items) => items.iter().any(has_expressions),
        Kind::Object(object) => has_hcl2_features(object),
        Kind::Bool(_) | Kind::Int(_) | Kind::Float(_) => false,
    }
}

/// Whether the text after a `${` begins with a variable, a local or a function call.
fn starts_expression(text: &str) -> bool {
    let text = text.trim_start_matches([' ', '~']);
    let after_name = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    let is_call = after_name.len() < text.len() && after_name.starts_with('(');
    text.starts_with("var.") || text.starts_with("local.") || is_call
}

fn starts_directive(text: &str) -> bool {
    let text = text.trim_start_matches([' ', '~']);
    text.starts_with("if ") || text.starts_with("for ")
}

fn blocks(value: &Value) -> Option<Vec<&Object>> {
    let values = match &value.kind {
        Kind::List(items) if !items.is_empty() => items.as_slice(),
        _ => std::slice::from_ref(value),
    };
    values.iter().map(|value| if let Kind::Object(object) = &value.kind { Some(object) } else { None }).collect()
}

/// Replaces numbers with the strings that they stand for.
struct Strings<'s>(&'s [&'s str]);

impl Strings<'_> {
    fn get(&self, number: &str) -> String {
        number.parse().ok().and_then(|at: usize| self.0.get(at)).copied().unwrap_or_default().to_owned()
    }
}

impl VisitMut for Strings<'_> {
    fn visit_ident_mut(&mut self, ident: &mut Decorated<Ident>) {
        *ident.value_mut() = Ident::new_unchecked(self.get(ident.as_str().trim_start_matches('k')));
    }

    fn visit_string_mut(&mut self, text: &mut Decorated<String>) {
        *text.value_mut() = self.get(text.as_str());
    }
}

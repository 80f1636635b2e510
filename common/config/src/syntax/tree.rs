//! HCL and JSON as one kind of tree: a block is a map, and a block's label is a key in between, as in HCL's
//! JSON form.

use super::SyntaxError;
use hcl_edit::Span;
use hcl_edit::expr::{Expression, ObjectKey};
use hcl_edit::structure::{Block, BlockLabel, Body, Structure};
use hcl_edit::template::Element;

/// A position in one of the files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub file: usize,
    /// Offset in the file, in bytes.
    pub offset: usize,
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub key: String,
    pub at: Position,
    pub value: Value,
    /// Field names in JSON match in upper and lower case, as in Go.
    pub ignores_case: bool,
}

impl Entry {
    /// Whether this is the field `name`.
    pub fn is(&self, name: &str) -> bool {
        self.key == name || (self.ignores_case && self.key.eq_ignore_ascii_case(name))
    }
}

#[derive(Clone, Debug)]
pub struct Value {
    pub at: Position,
    pub kind: Kind,
}

#[derive(Clone, Debug)]
pub enum Kind {
    Text(String),
    /// As it is written.
    Number(String),
    Bool(bool),
    List(Vec<Value>),
    Map(Vec<Entry>),
    /// Text with references such as `${job.id}`, as it is written.
    Template(String),
    /// Functions, references or arithmetic, which configuration files do not support.
    Computed,
}

/// Parses a whole file.
pub(crate) fn parse(file: usize, text: &str, is_json: bool) -> Result<Vec<Entry>, SyntaxError> {
    let syntax_error = |error: hcl_edit::parser::Error| {
        let offset = error.location().offset();
        SyntaxError { at: Position { file, offset }, message: error.message().to_owned() }
    };
    if !is_json {
        let mut entries = body(file, &hcl_edit::parser::parse_body(&unquote_keys(text)).map_err(syntax_error)?);
        restore_quoted_keys(&mut entries, text);
        return Ok(entries);
    }
    // HCL's expression syntax is JSON with comments and trailing commas, which hand-written files have.
    let relaxed = |error| hcl_edit::parser::parse_expr(text.trim_end()).map_err(|_| error);
    let document =
        crate::syntax::json::parse(file, text).or_else(|error| relaxed(error).map(|found| value(file, &found)))?;
    match document {
        Value { kind: Kind::Map(entries), .. } => Ok(entries),
        other => Err(SyntaxError { at: other.at, message: "expected a JSON object".to_owned() }),
    }
}

/// Turns quoted keys, which HCL2 does not allow but older files have, into identifiers of the same length. This keeps
/// all positions, and [`restore_quoted_keys`] finds the names there.
fn unquote_keys(text: &str) -> String {
    let mut lines = String::with_capacity(text.len());
    for line in text.split_inclusive('\n') {
        let begins = |before: &str| before.trim().is_empty() || before.trim_end().ends_with('{');
        let quoted = line.split_once('"').filter(|(before, _)| begins(before));
        let key = quoted.and_then(|(before, rest)| Some((before, rest.split_once('"')?)));
        match key {
            Some((before, (key, rest))) if !key.is_empty() && rest.trim_start().starts_with('=') => {
                let plain =
                    |byte: u8| if byte.is_ascii_alphanumeric() || byte == b'-' { char::from(byte) } else { '_' };
                lines.push_str(before);
                lines.extend(format!("\"{key}\"").bytes().map(plain));
                lines.push_str(rest);
            }
            _ => lines.push_str(line),
        }
    }
    lines
}

/// Gives keys that were quoted in the file their names back.
fn restore_quoted_keys(entries: &mut [Entry], text: &str) {
    for entry in entries {
        let quoted = text.get(entry.at.offset..).and_then(|rest| rest.strip_prefix('"')?.split_once('"'));
        if let Some((key, _)) = quoted.filter(|_| entry.key.starts_with('_')) {
            key.clone_into(&mut entry.key);
        }
        let mut values = vec![&mut entry.value];
        while let Some(value) = values.pop() {
            match &mut value.kind {
                Kind::Map(entries) => restore_quoted_keys(entries, text),
                Kind::List(items) => values.extend(items),
                _ => {}
            }
        }
    }
}

fn body(file: usize, body: &Body) -> Vec<Entry> {
    let entry = |structure: &Structure| match structure {
        Structure::Attribute(attribute) => Entry {
            key: attribute.key.as_str().to_owned(),
            at: position(file, &attribute.key),
            value: value(file, &attribute.value),
            ignores_case: false,
        },
        Structure::Block(block) => labelled(file, block),
    };
    body.iter().map(entry).collect()
}

fn labelled(file: usize, block: &Block) -> Entry {
    let at = position(file, &block.ident);
    let mut kind = Kind::Map(body(file, &block.body));
    for label in block.labels.iter().rev() {
        let (key, at) = match label {
            BlockLabel::Ident(ident) => (ident.as_str().to_owned(), position(file, ident)),
            BlockLabel::String(text) => (text.as_str().to_owned(), position(file, text)),
        };
        kind = Kind::Map(vec![Entry { key, at, value: Value { at, kind }, ignores_case: false }]);
    }
    Entry { key: block.ident.as_str().to_owned(), at, value: Value { at, kind }, ignores_case: false }
}

fn value(file: usize, expression: &Expression) -> Value {
    let kind = match expression {
        Expression::String(text) => Kind::Text(text.as_str().to_owned()),
        Expression::Number(number) => Kind::Number(number.to_string()),
        Expression::Bool(flag) => Kind::Bool(*flag.value()),
        Expression::Array(items) => Kind::List(items.iter().map(|item| value(file, item)).collect()),
        Expression::Object(object) => {
            let entry = |(key, found): (&ObjectKey, &hcl_edit::expr::ObjectValue)| {
                let (name, at) = match key {
                    ObjectKey::Ident(ident) => (ident.as_str().to_owned(), position(file, ident)),
                    ObjectKey::Expression(Expression::String(text)) => (text.as_str().to_owned(), position(file, text)),
                    ObjectKey::Expression(other) => ("(computed)".to_owned(), position(file, other)),
                };
                Entry { key: name, at, value: value(file, found.expr()), ignores_case: false }
            };
            Kind::Map(object.iter().map(entry).collect())
        }
        Expression::HeredocTemplate(template) => {
            let literal = |element: &Element| match element {
                Element::Literal(text) => Some(text.as_str().to_owned()),
                _ => None,
            };
            template.template.iter().map(literal).collect::<Option<String>>().map_or(Kind::Computed, Kind::Text)
        }
        Expression::StringTemplate(template) => {
            let written = |element: &Element| match element {
                Element::Literal(text) => Some(text.as_str().to_owned()),
                Element::Interpolation(reference) => Some(format!("${{{}}}", reference.expr.to_string().trim())),
                Element::Directive(_) => None,
            };
            template.iter().map(written).collect::<Option<String>>().map_or(Kind::Computed, Kind::Template)
        }
        _ => Kind::Computed,
    };
    Value { at: position(file, expression), kind }
}

fn position(file: usize, node: &impl Span) -> Position {
    Position { file, offset: node.span().map_or(0, |span| span.start) }
}

//! Builds the tree of an HCL2 document.

use super::SyntaxError;
use super::tree::{Entry, Kind, Position, Value};
use hcl_edit::Span;
use hcl_edit::expr::{Expression, ObjectKey};
use hcl_edit::structure::{Block, BlockLabel, Body, Structure};
use hcl_edit::template::Element;

/// Parses a whole file.
pub(super) fn parse(file: usize, text: &str) -> Result<Vec<Entry>, SyntaxError> {
    if let Ok(parsed) = hcl_edit::parser::parse_body(text) {
        return Ok(body(file, &parsed));
    }
    let parsed = hcl_edit::parser::parse_body(&unquote_keys(text)).map_err(|error| SyntaxError {
        at: Position { file, offset: error.location().offset() },
        message: error.message().to_owned(),
    })?;
    let mut entries = body(file, &parsed);
    restore_quoted_keys(&mut entries, text);
    Ok(entries)
}

/// Parses a file that is one expression.
pub(super) fn parse_expression(file: usize, text: &str) -> Option<Value> {
    hcl_edit::parser::parse_expr(text.trim_end()).ok().map(|expression| value(file, &expression))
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
    // Each label is a level of the tree, and the parser limits only the levels of braces.
    const LABELS_MAX: usize = 4;
    let mut kind = if block.labels.len() > LABELS_MAX { Kind::Computed } else { Kind::Map(body(file, &block.body)) };
    for label in block.labels.iter().take(LABELS_MAX).rev() {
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

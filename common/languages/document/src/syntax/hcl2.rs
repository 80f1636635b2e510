//! Builds the tree of an HCL2 document.

use super::SyntaxError;
use super::tree::{Entry, Kind, Position, Value};
use hcl_edit::Span;
use hcl_edit::expr::{Expression, ObjectKey};
use hcl_edit::structure::{Block, BlockLabel, Body, Structure};
use hcl_edit::template::{Element, HeredocTemplate, StringTemplate};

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
        let Some((before, key, rest)) = split_at_quoted_key(line) else {
            lines.push_str(line);
            continue;
        };
        lines.push_str(before);
        for byte in format!("\"{key}\"").bytes() {
            let is_plain = byte.is_ascii_alphanumeric() || byte == b'-';
            lines.push(if is_plain { char::from(byte) } else { '_' });
        }
        lines.push_str(rest);
    }
    lines
}

/// Splits a line such as `meta { "key" = 1` at the quotes of its key.
fn split_at_quoted_key(line: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = line.split_once('"')?;
    let (key, rest) = rest.split_once('"')?;
    let begins_entry = before.trim().is_empty() || before.trim_end().ends_with('{');
    let is_key = begins_entry && !key.is_empty() && rest.trim_start().starts_with('=');
    is_key.then_some((before, key, rest))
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
            Kind::Map(object.iter().map(|(key, found)| object_entry(file, key, found.expr())).collect())
        }
        Expression::HeredocTemplate(heredoc) => heredoc_text(heredoc),
        Expression::StringTemplate(template) => template_text(template),
        _ => Kind::Computed,
    };
    Value { at: position(file, expression), kind }
}

fn object_entry(file: usize, key: &ObjectKey, expression: &Expression) -> Entry {
    let (name, at) = match key {
        ObjectKey::Ident(ident) => (ident.as_str().to_owned(), position(file, ident)),
        ObjectKey::Expression(Expression::String(text)) => (text.as_str().to_owned(), position(file, text)),
        ObjectKey::Expression(other) => ("(computed)".to_owned(), position(file, other)),
    };
    Entry { key: name, at, value: value(file, expression), ignores_case: false }
}

fn heredoc_text(heredoc: &HeredocTemplate) -> Kind {
    let mut text = String::new();
    for element in heredoc.template.iter() {
        let Element::Literal(literal) = element else { return Kind::Computed };
        text.push_str(literal.as_str());
    }
    Kind::Text(text)
}

fn template_text(template: &StringTemplate) -> Kind {
    let mut text = String::new();
    for element in template.iter() {
        match element {
            Element::Literal(literal) => text.push_str(literal.as_str()),
            Element::Interpolation(reference) => text.push_str(&format!("${{{}}}", reference.expr.to_string().trim())),
            Element::Directive(_) => return Kind::Computed,
        }
    }
    Kind::Template(text)
}

fn position(file: usize, node: &impl Span) -> Position {
    Position { file, offset: node.span().map_or(0, |span| span.start) }
}

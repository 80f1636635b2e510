//! Prints a tree as HCL2.

use super::tree::{Entry, Kind, Value};
use crate::blocks::join;

const INDENT: &str = "  ";

/// Prints entries with unique keys: attributes first, aligned, and then blocks. The keys of the blocks whose paths are
/// in `labelled` are printed as labels.
pub fn hcl(entries: &[Entry], labelled: &[&str]) -> String {
    let mut printer = Printer { text: String::new(), labelled };
    printer.body(entries, "", 0);
    printer.text
}

struct Printer<'a> {
    text: String,
    labelled: &'a [&'a str],
}

impl Printer<'_> {
    fn body(&mut self, entries: &[Entry], path: &str, depth: usize) {
        let (blocks, attributes): (Vec<&Entry>, Vec<&Entry>) =
            entries.iter().partition(|entry| self.is_block(entry, path));
        self.attributes(&attributes, depth);
        for entry in blocks {
            let path = join(path, &entry.key);
            for body in bodies(&entry.value) {
                if !self.labelled.contains(&path.as_str()) {
                    self.block(&entry.key, body, &path, depth);
                    continue;
                }
                for label in body {
                    let head = format!("{} {}", entry.key, quoted(&label.key));
                    for body in bodies(&label.value) {
                        self.block(&head, body, &join(&path, "NAME"), depth);
                    }
                }
            }
        }
    }

    /// A map is printed as an attribute if a block could not have its keys.
    fn is_block(&self, entry: &Entry, path: &str) -> bool {
        let has_labels = self.labelled.contains(&join(path, &entry.key).as_str());
        let is_body = |value: &Value| match &value.kind {
            Kind::Map(entries) => has_labels || entries.iter().all(|entry| is_identifier(&entry.key)),
            _ => false,
        };
        match &entry.value.kind {
            Kind::List(items) => !items.is_empty() && items.iter().all(is_body),
            _ => is_body(&entry.value),
        }
    }

    fn block(&mut self, head: &str, body: &[Entry], path: &str, depth: usize) {
        let indent = INDENT.repeat(depth);
        let gap = if depth == 0 && !self.text.is_empty() { "\n" } else { "" };
        self.text += &format!("{gap}{indent}{head} {{\n");
        self.body(body, path, depth + 1);
        self.text += &format!("{indent}}}\n");
    }

    fn attributes(&mut self, entries: &[&Entry], depth: usize) {
        const ALIGNED_MAX: usize = 40;
        let key = |entry: &Entry| if is_identifier(&entry.key) { entry.key.clone() } else { quoted(&entry.key) };
        let width = entries.iter().map(|entry| key(entry).chars().count()).max().unwrap_or_default().min(ALIGNED_MAX);
        for entry in entries {
            self.text += &format!("{}{:width$} = ", INDENT.repeat(depth), key(entry));
            self.expression(&entry.value, depth);
            self.text.push('\n');
        }
    }

    fn expression(&mut self, value: &Value, depth: usize) {
        match &value.kind {
            Kind::Text(text) | Kind::Template(text) => self.text += &quoted(text),
            Kind::Number(text) => self.text += text,
            Kind::Bool(flag) => self.text += &flag.to_string(),
            Kind::Computed => self.text += "null",
            Kind::List(items) => {
                self.text.push('[');
                for (index, item) in items.iter().enumerate() {
                    self.text += if index == 0 { "" } else { ", " };
                    self.expression(item, depth);
                }
                self.text.push(']');
            }
            Kind::Map(entries) => {
                self.text += "{\n";
                self.attributes(&entries.iter().collect::<Vec<_>>(), depth + 1);
                self.text += &format!("{}}}", INDENT.repeat(depth));
            }
        }
    }
}

/// The entries of a map, or of each map in a list.
fn bodies(value: &Value) -> impl Iterator<Item = &[Entry]> {
    let items = if let Kind::List(items) = &value.kind { items } else { std::slice::from_ref(value) };
    items.iter().filter_map(|item| if let Kind::Map(entries) = &item.kind { Some(entries.as_slice()) } else { None })
}

fn is_identifier(key: &str) -> bool {
    let is_keyword = matches!(key, "for" | "true" | "false" | "null");
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    !is_keyword && key.starts_with(|first: char| first.is_ascii_alphabetic()) && key.bytes().all(is_allowed)
}

/// HCL's string literals are JSON's, except that `${` and `%{` begin a template.
fn quoted(text: &str) -> String {
    let literal = serde_json::Value::from(text).to_string();
    // After another `$` or `%`, doubling the sign would be ambiguous.
    let is_ambiguous = text.contains("$${") || text.contains("%%{");
    if is_ambiguous { literal.replace('{', "\\u007b") } else { literal.replace("${", "$${").replace("%{", "%%{") }
}

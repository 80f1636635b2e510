//! Writes HCL. `jobspec::format` then indents and aligns it.

use std::fmt::Display;
use std::time::Duration;

#[derive(Clone, Default)]
pub(super) struct Block {
    header: String,
    attributes: String,
    blocks: Vec<String>,
}

impl Block {
    pub fn new(kind: &str) -> Self {
        Self { header: kind.to_owned(), ..Self::default() }
    }

    pub fn named(kind: &str, name: &str) -> Self {
        Self::new(&format!("{kind} {}", quote(name)))
    }

    pub fn constraint(attribute: &str, operator: &str, value: &str) -> Self {
        let mut block = Self::new("constraint");
        block.raw("attribute", format!("\"${{{attribute}}}\"")).text("operator", operator).text("value", value);
        block
    }

    /// For numbers, booleans and expressions.
    pub fn raw(&mut self, key: &str, value: impl Display) -> &mut Self {
        self.attributes += &format!("{key} = {value}\n");
        self
    }

    pub fn text(&mut self, key: &str, value: &str) -> &mut Self {
        self.raw(key, quote(value))
    }

    pub fn duration(&mut self, key: &str, value: Duration) -> &mut Self {
        self.text(key, &format!("{}s", value.as_secs_f64()))
    }

    /// An empty list is left out.
    pub fn list(&mut self, key: &str, expressions: &[String]) -> &mut Self {
        if expressions.is_empty() { self } else { self.raw(key, format!("[{}]", expressions.join(", "))) }
    }

    pub fn texts(&mut self, key: &str, texts: &[impl AsRef<str>]) -> &mut Self {
        self.list(key, &texts.iter().map(|text| quote(text.as_ref())).collect::<Vec<_>>())
    }

    /// Takes names with expressions. An empty map is left out.
    pub fn map(&mut self, key: &str, entries: &[(&str, String)]) -> &mut Self {
        let lines: String = entries.iter().map(|(name, value)| format!("{} = {value}\n", quote(name))).collect();
        if !lines.is_empty() {
            self.blocks.push(format!("{key} = {{\n{lines}}}\n"));
        }
        self
    }

    pub fn add(&mut self, block: &Self) -> &mut Self {
        self.blocks.push(format!("{} {{\n{}}}\n", block.header, block.body()));
        self
    }

    pub fn body(&self) -> String {
        let parts = [&self.attributes].into_iter().chain(&self.blocks).filter(|part| !part.is_empty());
        parts.map(String::as_str).collect::<Vec<_>>().join("\n")
    }
}

pub(super) fn quote(text: &str) -> String {
    serde_json::Value::from(text).to_string().replace("${", "$${").replace("%{", "%%{")
}

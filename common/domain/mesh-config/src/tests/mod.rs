//! Tests through the public interface, with entries as people write them.

mod chains;
mod graph;
mod reading;
mod regions;
mod requests;

use crate::{ConfigEntries, Entry};

const ALL_HTTP: &str = r#"Kind = "proxy-defaults" Config { protocol = "http" }"#;

fn entry(text: &str) -> Entry {
    Entry::parse(text, None).unwrap_or_else(|error| panic!("{text}: {error}"))
}

/// An entry's text, from its kind, its name and its other fields.
fn hcl(kind: &str, name: &str, fields: &str) -> String {
    format!("Kind = \"{kind}\"\nName = \"{name}\"\n{fields}")
}

fn set(texts: &[&str]) -> ConfigEntries {
    let add = |set: ConfigEntries, text: &&str| set.with(entry(text)).unwrap_or_else(|error| panic!("{text}: {error}"));
    texts.iter().fold(ConfigEntries::default(), add)
}

#[track_caller]
fn assert_contains(message: impl ToString, expected: &str) {
    let message = message.to_string();
    assert!(message.contains(expected), "expected {expected:?} in {message:?}");
}

//! Describes families for the generated reference, and for the tests that keep names and labels stable. A family has
//! the labels of its series, so callers pass families that were collected from a complete fixture.

use crate::{Family, Kind};
use std::collections::BTreeSet;

/// A Markdown table with one row per family.
pub fn markdown_table(families: &[Family]) -> String {
    let row = |family: &Family| {
        let labels: Vec<String> = label_names(family).iter().map(|name| format!("`{name}`")).collect();
        let name = family.prometheus_name();
        let kind = kind_name(family.kind);
        format!("| `{name}` | {kind} | {} | {} |\n", labels.join(", "), family.help)
    };
    let rows: String = families.iter().map(row).collect();
    format!("| metric | type | labels | description |\n|---|---|---|---|\n{rows}")
}

/// One line per family, sorted: its name as in Nomad's JSON, its type and its labels.
pub fn inventory(families: &[Family]) -> BTreeSet<String> {
    let line = |family: &Family| {
        let words = [family.name.as_str(), kind_name(family.kind)].into_iter().chain(label_names(family));
        words.collect::<Vec<_>>().join(" ")
    };
    families.iter().map(line).collect()
}

fn label_names(family: &Family) -> BTreeSet<&str> {
    family.series.iter().flat_map(|(labels, _)| labels).map(|(name, _)| *name).collect()
}

fn kind_name(kind: Kind) -> &'static str {
    match kind {
        Kind::Counter => "counter",
        Kind::Gauge => "gauge",
        Kind::Histogram => "histogram",
        Kind::Untyped => "untyped",
    }
}

//! A table of results, with targets where there are any.

use std::fmt::Write as _;
use std::path::Path;

const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/bench");

#[derive(Default)]
pub struct Report {
    rows: Vec<(String, f64, String)>,
}

/// The target of a result.
#[derive(Clone, Copy)]
pub enum Bar {
    AtLeast(f64),
    AtMost(f64),
}

pub fn at_least(bar: f64) -> Option<Bar> {
    Some(Bar::AtLeast(bar))
}

pub fn at_most(bar: f64) -> Option<Bar> {
    Some(Bar::AtMost(bar))
}

impl Bar {
    fn verdict(self, value: f64) -> String {
        let (holds, target) = match self {
            Bar::AtLeast(bar) => (value >= bar, format!(">= {bar}")),
            Bar::AtMost(bar) => (value <= bar, format!("<= {bar}")),
        };
        format!("{} {target}", if holds { "holds" } else { "MISSED" })
    }
}

impl Report {
    pub fn row(&mut self, name: &str, value: f64, unit: &str, bar: Option<Bar>) {
        let verdict = bar.map(|bar| bar.verdict(value)).unwrap_or_default();
        println!("{name:<62} {value:>12.2} {unit:<14} {verdict}");
        self.rows.push((format!("{name} [{unit}]"), value, verdict));
    }

    pub fn write(&self, name: &str) {
        let mut text = String::from("{\n");
        for (at, (name, value, bar)) in self.rows.iter().enumerate() {
            let comma = if at + 1 < self.rows.len() { "," } else { "" };
            let _ = writeln!(text, "  {name:?}: {{ \"value\": {value:.3}, \"bar\": {bar:?} }}{comma}");
        }
        text.push_str("}\n");
        let path = Path::new(DIRECTORY).join(format!("{name}.json"));
        std::fs::create_dir_all(DIRECTORY).unwrap();
        std::fs::write(&path, text).unwrap();
        println!("written to {}", path.display());
    }
}

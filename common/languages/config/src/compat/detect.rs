//! Tells which program a file was written for, by its name and by keys that only one of them has.

use super::merged_tree::{Content, Document};
use super::{Dialect, NATIVE, consul, nomad, rules};
use document::Reader;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;
use usertext::encoding::has_extension;

const FABIO_PREFIXES: [&str; 7] = ["proxy.", "registry.", "ui.", "log.", "metrics.", "runtime.", "tracing."];

/// The keys and blocks, down to the second level, that each dialect knows.
struct Vocabulary {
    consul: BTreeSet<String>,
    nomad: BTreeSet<String>,
}

static VOCABULARY: LazyLock<Vocabulary> = LazyLock::new(|| {
    let levels = |path: String| {
        let keys: Vec<&str> = path.split('.').collect();
        [keys[..1].join("."), keys[..keys.len().min(2)].join(".")]
    };
    let consul = rules::paths(consul::RULES).chain(CONSUL_TELEMETRY.map(str::to_owned));
    Vocabulary {
        consul: consul.flat_map(levels).collect(),
        nomad: rules::paths(nomad::RULES).chain(crate::known_keys::discover().paths()).flat_map(levels).collect(),
    }
});

/// The table has only the whole block, which is often a file of its own.
const CONSUL_TELEMETRY: [&str; 2] = ["telemetry.prometheus_retention_time", "telemetry.dogstatsd_addr"];

/// `None` for a native file, for one of Nomad's, and for one that has only keys which Nomad and Consul share.
pub fn detect(name: &str, text: &str) -> Option<Dialect> {
    evidence(name, text).filter(|dialect| *dialect != Dialect::Nomad)
}

pub(super) fn dialects(files: &[(String, String)]) -> Vec<Dialect> {
    let found: Vec<_> = files.iter().map(|(name, text)| (Path::new(name).parent(), evidence(name, text))).collect();
    let mut by_directory = BTreeMap::new();
    for (directory, dialect) in &found {
        if let Some(dialect @ (Dialect::Consul | Dialect::Nomad)) = dialect {
            let known = by_directory.entry(*directory).or_insert(*dialect);
            *known = if known == dialect { *dialect } else { Dialect::Nomad };
        }
    }
    let mut dialects = Vec::new();
    for (directory, own) in found {
        let of_directory = by_directory.get(&directory).copied();
        dialects.push(own.or(of_directory).unwrap_or(Dialect::Nomad));
    }
    dialects
}

fn evidence(name: &str, text: &str) -> Option<Dialect> {
    if has_extension(name, &["properties"]) || begins_with_fabio_key(text) {
        return Some(Dialect::Fabio);
    }
    let files = [(name.to_owned(), text.to_owned())];
    let document = Document::read(&mut Reader::new(&files), &[0], &NATIVE);
    if let Some(server) = document.get("server") {
        return Some(if server.flag().is_some() { Dialect::Consul } else { Dialect::Nomad });
    }
    let Vocabulary { consul, nomad } = &*VOCABULARY;
    let mut paths = Vec::new();
    for (key, node) in &document.0 {
        paths.push(key.clone());
        if let Content::Block(block) = &node.content {
            paths.extend(block.0.keys().map(|inner| format!("{key}.{inner}")));
        }
    }
    let mut dialect = None;
    for path in &paths {
        match (nomad.contains(path), consul.contains(path)) {
            // Consul's table has only the whole block `telemetry`, so a key in it proves nothing against Consul.
            (true, false) if !path.starts_with("telemetry.") => return Some(Dialect::Nomad),
            (false, true) => dialect = Some(Dialect::Consul),
            _ => {}
        }
    }
    dialect
}

fn begins_with_fabio_key(text: &str) -> bool {
    let mut lines = text.lines().map(|line| line.trim_start_matches(['\u{feff}', ' ', '\t']));
    let first = lines.find(|line| !line.is_empty() && !line.starts_with(['#', '!'])).unwrap_or_default();
    FABIO_PREFIXES.iter().any(|prefix| first.starts_with(prefix))
}

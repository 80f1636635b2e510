//! Generates docs/reference/configuration.md, and checks that its table has exactly the keys that the parsers know.

mod table;

use crate::known_keys::{Blocks, join};
use std::collections::{BTreeMap, BTreeSet};
use table::{Key, SECTIONS};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");

const INTRODUCTION: &str = "\
# Configuration reference

<!-- Generated from common/config/src/tests/reference/table.rs. To update: cargo xtask docs -->

Every key of the configuration files of servers and agents. [Configuration files](../configuration.md) has examples and
explanations.

- Dots separate blocks: `client.reserved.cpu` is `client { reserved { cpu = … } }`.
- `NAME` and a plugin's name are labels: `ingress.auth.NAME.file` is `ingress { auth \"NAME\" { file = … } }`.
- `plugin.podman` has the same keys as `plugin.docker`.
- Paths must be absolute. A secret is a name or ARN in AWS Secrets Manager.
- Keys marked with † do not exist in Nomad.
";

/// The path of every key that is not a block, with a hint if the key is unsupported.
fn parser_keys() -> BTreeMap<String, Option<&'static str>> {
    let blocks = Blocks::discover();
    let keys_of = |path: &str| blocks.known.get(path);
    for path in blocks.known.keys().filter(|path| path.starts_with("plugin.docker")) {
        assert_eq!(keys_of(path), keys_of(&path.replace("docker", "podman")), "{path}");
    }
    let documented = blocks.known.iter().filter(|(path, _)| !path.starts_with("plugin.podman"));
    let keys = documented.flat_map(|(path, (_, keys))| keys.iter().map(move |(key, hint)| (join(path, key), *hint)));
    keys.filter(|(path, _)| !blocks.known.contains_key(path) && !blocks.labelled.contains(path)).collect()
}

fn render() -> String {
    let mut page = INTRODUCTION.to_owned();
    for (title, keys) in SECTIONS {
        page += &format!("\n## {title}\n\n| Key | Type | Default | Description |\n|---|---|---|---|\n");
        for Key { path, kind, default, description, is_extension } in *keys {
            let mark = if *is_extension { " †" } else { "" };
            page += &format!("| `{path}`{mark} | {kind} | {default} | {description} |\n");
        }
    }
    let mut by_hint: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (path, hint) in parser_keys() {
        if let Some(hint) = hint {
            by_hint.entry(hint).or_default().push(format!("`{path}`"));
        }
    }
    let mut rows: Vec<String> =
        by_hint.iter().map(|(hint, keys)| format!("| {} | {hint} |\n", keys.join(", "))).collect();
    rows.sort();
    page +=
        "\n## Unsupported keys\n\nA configuration with one of these keys is rejected.\n\n| Keys | Hint |\n|---|---|\n";
    page + &rows.concat()
}

#[test]
fn the_table_and_the_parsers_know_the_same_keys() {
    let documented: Vec<&str> = SECTIONS.iter().flat_map(|(_, keys)| *keys).map(|key| key.path).collect();
    let unique: BTreeSet<&str> = documented.iter().copied().collect();
    assert_eq!(unique.len(), documented.len(), "a key is listed twice");
    let parsed = parser_keys();
    let supported: BTreeSet<&str> = parsed.iter().filter(|(_, hint)| hint.is_none()).map(|(path, _)| &**path).collect();
    let mismatches: Vec<_> = unique.symmetric_difference(&supported).collect();
    assert!(mismatches.is_empty(), "only in the table or only in the parsers: {mismatches:?}");
}

#[test]
fn the_configuration_reference_is_up_to_date() {
    let page = render();
    if std::env::var_os("MESHCTL_WRITE_DOCS").is_some_and(|value| value == "1") {
        std::fs::write(PAGE, &page).unwrap();
    }
    let stored = std::fs::read_to_string(PAGE).unwrap_or_default();
    assert!(stored == page, "docs/reference/configuration.md is out of date; run `cargo xtask docs`");
}

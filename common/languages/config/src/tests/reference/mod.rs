//! Generates docs/reference/configuration.md, and checks that its table has exactly the keys that the parsers know.

mod table;

use crate::compat::{self, Dialect, Treatment};
use std::collections::{BTreeMap, BTreeSet};
use table::{Key, SECTIONS};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/configuration.md");

const INTRODUCTION: &str = "\
# Configuration reference

<!-- Generated from common/languages/config/src/tests/reference/table.rs. To update: cargo xtask docs -->

Every key of the configuration files of servers and agents. [Configuration files](configuration-files.md) has examples and
explanations.

- Dots separate blocks: `client.reserved.cpu` is `client { reserved { cpu = … } }`.
- `NAME` and a plugin's name are labels: `ingress.auth.NAME.file` is `ingress { auth \"NAME\" { file = … } }`.
- `plugin.podman` has the same keys as `plugin.docker`.
- `data_dir` and the paths of keys marked with † must be absolute. A secret is a name or ARN in AWS Secrets Manager.
- Keys marked with † do not exist in Nomad.
- The last three tables list the other keys of
  [Nomad's, Consul's and fabio's files](configuration-files.md#files-of-nomad-consul-and-fabio).
  A value that asks for what meshctl does anyway, such as `non_voting_server = false`, causes no error.
";

/// The path of every key that is not a block.
fn parser_keys() -> BTreeSet<String> {
    let blocks = crate::known_keys::discover();
    for (path, keys) in blocks.known.iter().filter(|(path, _)| path.starts_with("plugin.docker")) {
        assert_eq!(Some(keys), blocks.known.get(&path.replace("docker", "podman")), "{path}");
    }
    blocks.leaves().filter(|path| !path.starts_with("plugin.podman")).collect()
}

/// What becomes of the keys of another program, other than native ones.
fn render_dialect(dialect: Dialect) -> String {
    let native = if dialect == Dialect::Nomad { parser_keys() } else { BTreeSet::new() };
    let mut rows: BTreeMap<(u8, &str), Vec<String>> = BTreeMap::new();
    for (path, treatment) in compat::keys(dialect) {
        let row = match treatment {
            _ if native.contains(&path) || path.starts_with("plugin.podman") => continue,
            Treatment::Supported => (0, ""),
            Treatment::Refused(hint) => (1, hint),
            Treatment::Ignored(reason) => (2, reason),
        };
        rows.entry(row).or_default().push(format!("`{path}`"));
    }
    let mut text = format!("\n## Keys in {dialect}'s files\n\n| Keys | Result | Reason |\n|---|---|---|\n");
    for ((result, reason), keys) in rows {
        let result = ["translated", "error", "warning"][usize::from(result)];
        text += &format!("| {} | {result} | {reason} |\n", keys.join(", "));
    }
    text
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
    page + &[Dialect::Nomad, Dialect::Consul, Dialect::Fabio].map(render_dialect).concat()
}

#[test]
fn the_table_and_the_parsers_know_the_same_keys() {
    let documented: Vec<&str> = SECTIONS.iter().flat_map(|(_, keys)| *keys).map(|key| key.path).collect();
    let unique: BTreeSet<&str> = documented.iter().copied().collect();
    assert_eq!(unique.len(), documented.len(), "a key is listed twice");
    let parsed = parser_keys();
    let supported: BTreeSet<&str> = parsed.iter().map(String::as_str).collect();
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

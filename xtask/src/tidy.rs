//! Checks rules that no compiler checks. Each violation is one line with the rule and the place.

mod module_cycles;
mod packed_bindings;
mod release_build;

use crate::workspace::{self, array, is_test};
use crate::{build, weight};
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// Pure crates: they compute values from values, without IO.
const PURE: &[&str] = &[
    "bexpr",
    "mesh-config",
    "traffic",
    "job-health",
    "autoscaler",
    "avoidance",
    "port-access",
    "failover",
    "exports",
    "audit",
    "multiregion",
    "artifact-source",
    "sso",
    "nomad-api",
    "consul-api",
    "scalar",
    "ordered",
    "usertext",
    "acl",
    "model",
    "cluster-state",
    "job-validation",
    "cron-schedule",
    "config",
    "document",
    "abi",
    "packet",
    "broker",
    "jobspec",
    "catalog",
    "compose",
    "liveness",
    "gossip",
    "scheduler",
    "dataplane",
    "dns",
    "hcl1",
    "http-codec",
    "route-tags",
    "slots",
    "template",
];

/// Crates that a pure crate must not depend on, even indirectly: runtimes, the kernel, sockets, logging.
const IMPURE: [&str; 9] =
    ["tokio", "aya", "aya-ebpf", "tonic", "hyper", "axum", "rtnetlink", "redb", "tracing-subscriber"];

/// An allowed exception: `abi` implements aya's marker trait under a feature that only `bpf-loader` enables, but
/// cargo's dependency graph merges all features.
const POD_IMPLEMENTATIONS: (&str, &str) = ("abi", "aya");

/// Text that must not appear in the sources of a pure crate, except in tests.
const IMPURE_WORDS: [&str; 10] = [
    "std::fs",
    "std::env",
    "std::process",
    "std::thread",
    "TcpStream",
    "UdpSocket",
    "SystemTime::now",
    "Instant::now",
    "tracing::",
    "println!",
];

/// Crates that only these others may depend on, which keeps the architecture's layers in order. A name that ends with `-`
/// stands for every crate that begins with it.
const USERS_ONLY: [(&str, &[&str]); 12] = [
    ("server-", &["server", "server-"]),
    ("server", &["api-", "http-api", "cli-daemon", "cli-commands"]),
    ("api-core", &["api-", "http-api"]),
    ("api-nomad", &["http-api"]),
    ("api-consul", &["http-api"]),
    ("api-mesh", &["http-api"]),
    ("http-api", &["cli-daemon", "cli-commands"]),
    ("agent-", &["agent", "agent-"]),
    ("agent", &["cli-daemon", "cli-commands"]),
    ("drivers", &["agent", "agent-", "cli-commands"]),
    // The daemons only open pinned maps.
    ("bpf-loader", &["agent", "agent-", "connect", "resolver"]),
    ("netns", &["xtask"]),
];

/// For each top-level directory, those whose crates it must not depend on.
const LAYERS: [(&str, &[&str]); 4] = [
    ("common", &["control", "node-agent", "cli"]),
    ("proto", &["control", "node-agent", "cli"]),
    ("control", &["node-agent", "cli"]),
    ("node-agent", &["cli"]),
];

/// The folders of `node-agent/`, from the bottom to the top. None may depend on a later one.
const AGENT_FOLDERS: [&str; 6] = [
    "node-agent/network",
    "node-agent/kernel",
    "node-agent/daemons",
    "node-agent/tasks",
    "node-agent/volumes",
    "node-agent/process",
];

/// Crates whose top-level modules must not import each other in a cycle.
const ACYCLIC: [&str; 11] = [
    "common/domain/model",
    "common/domain/cluster-state",
    "common/domain/job-validation",
    "control/api/api-core",
    "control/api/http-api",
    "control/process/server",
    "control/process/server-core",
    "control/process/server-storage",
    "node-agent/process/agent",
    "node-agent/process/agent-core",
    "cli/base",
];

/// One thread compiles most of a crate, so a large one keeps the other cores waiting.
const CRATE_LINES_MAX: usize = 20_000;

/// Every line has to be read, built and kept right. Delete something before you raise this, and never pack code for it.
const PRODUCT_LINES_MAX: usize = 400_000;

/// Packages that must not be anywhere in the dependency tree.
const BANNED: [(&str, &str); 3] = [
    ("aws-lc-sys", "takes minutes to build; rustls runs on ring"),
    ("openssl-sys", "a C library that a static binary would have to carry; rustls does TLS"),
    ("bincode", "unmaintained (RUSTSEC-2025-0141)"),
];

/// Directories whose sources may contain `unsafe`.
const UNSAFE_ALLOWED: [&str; 5] = [
    "ebpf/abi/",
    "ebpf/programs/",
    "node-agent/kernel/bpf-loader/",
    "node-agent/kernel/syscalls/",
    "common/util/malloc/",
];

/// Beginnings of the paths of sources that may use the generated protobuf types.
const PROTOBUF_ALLOWED: [&str; 10] = [
    "proto/wire/",
    "control/process/server",
    "control/api/api-core/",
    "control/api/api-nomad/",
    "control/api/http-api/",
    "node-agent/process/",
    "node-agent/daemons/resolver/",
    "tests/fleet/",
    "tests/server-bench/",
    "tests/storage/",
];

/// Beginnings of the paths of the servers' HTTP handlers.
const HTTP_HANDLERS: [&str; 2] = ["control/api/api-", "control/api/http-api/"];

/// Functions that join a plain name with a namespace. HTTP handlers use the validated types of `identifiers.rs` instead.
const JOINING_WORDS: [&str; 7] = [
    "JobId::new(",
    "JobId::in_default(",
    "JobId::from_text(",
    ".sibling(",
    "namespace::key",
    "variable_key(",
    "store().variable(",
];

pub fn run() -> Result<()> {
    let metadata = build::metadata()?;
    let graph = Graph::read(&metadata)?;
    let mut violations = dependency_violations(&graph);
    violations.extend(layer_violations(&graph));
    let sources = workspace::sources()?;
    violations.extend(sources.iter().flat_map(|(file, text)| source_violations(file, text)));
    for source in &sources {
        violations.extend(packed_bindings::violations(source)?);
    }
    for directory in ACYCLIC {
        violations.extend(cycle_violations(&Path::new(directory).join("src"), &sources)?);
    }
    violations.extend(size_violations(&weight::product_lines(&workspace::packages()?, &sources)));
    violations.extend(manifest_violations()?);
    violations.extend(release_build::violations(&sources)?);
    if violations.is_empty() {
        println!("tidy: ok");
        return Ok(());
    }
    bail!("tidy:\n  {}", violations.join("\n  "))
}

/// Normal dependencies between packages, by name.
struct Graph {
    edges: BTreeMap<String, BTreeSet<String>>,
    /// The workspace's packages, with their directories in the repository.
    members: BTreeMap<String, PathBuf>,
}

impl Graph {
    fn read(metadata: &Value) -> Result<Graph> {
        let names: BTreeMap<String, String> = array(&metadata["packages"])
            .iter()
            .filter_map(|package| Some((package["id"].as_str()?.to_owned(), package["name"].as_str()?.to_owned())))
            .collect();
        let mut edges: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for node in array(&metadata["resolve"]["nodes"]) {
            let name = node["id"].as_str().and_then(|id| names.get(id)).context("a node without a package")?;
            let normal = array(&node["deps"]).iter().filter(is_normal);
            let targets = normal.filter_map(|dep| dep["pkg"].as_str().and_then(|id| names.get(id)).cloned());
            let targets = targets.filter(|target| (name.as_str(), target.as_str()) != POD_IMPLEMENTATIONS);
            edges.entry(name.clone()).or_default().extend(targets);
        }
        let is_member = |package: &&Value| array(&metadata["workspace_members"]).contains(&package["id"]);
        let member = |package: &Value| {
            let directory = Path::new(package["manifest_path"].as_str()?).parent()?.strip_prefix(build::root()).ok()?;
            Some((package["name"].as_str()?.to_owned(), directory.to_owned()))
        };
        let members = array(&metadata["packages"]).iter().filter(is_member).map(member).collect::<Option<_>>();
        let members = members.context("a workspace member is outside the repository")?;
        Ok(Graph { edges, members })
    }

    fn direct(&self, name: &str) -> impl Iterator<Item = &String> {
        self.edges.get(name).into_iter().flatten()
    }

    fn reach(&self, name: &str) -> BTreeSet<&str> {
        let mut seen = BTreeSet::new();
        let mut open = vec![name];
        while let Some(next) = open.pop() {
            for target in self.direct(next) {
                if seen.insert(target.as_str()) {
                    open.push(target);
                }
            }
        }
        seen
    }
}

fn is_normal(dep: &&Value) -> bool {
    array(&dep["dep_kinds"]).iter().any(|kind| kind["kind"].is_null())
}

fn dependency_violations(graph: &Graph) -> Vec<String> {
    let mut violations = Vec::new();
    for &pure in PURE {
        let reach = graph.reach(pure);
        for impure in IMPURE.iter().filter(|impure| reach.contains(**impure)) {
            violations.push(format!("{pure} is pure and must not depend on {impure}"));
        }
    }
    for model in ["model", "cluster-state"] {
        for format in graph.direct(model).filter(|name| ["serde", "prost"].contains(&name.as_str())) {
            violations.push(format!("{model} must not depend on the format {format}"));
        }
    }
    for member in graph.members.keys() {
        let knows = |name: &str| graph.direct(member).any(|dep| dep == name);
        if knows("model") && knows("abi") && member != "dataplane" {
            violations.push(format!("{member} depends on both model and abi; only dataplane may"));
        }
        for dependency in graph.direct(member) {
            let mut rules = USERS_ONLY.iter().filter(|(owned, _)| names_crate(owned, dependency));
            if rules.any(|(_, users)| !users.iter().any(|user| names_crate(user, member))) {
                violations.push(format!("{member} must not depend on {dependency}"));
            }
        }
    }
    for (banned, reason) in BANNED.iter().filter(|(banned, _)| graph.edges.contains_key(*banned)) {
        violations.push(format!("{banned} is in the tree: {reason}"));
    }
    violations
}

fn names_crate(pattern: &str, name: &str) -> bool {
    if pattern.ends_with('-') { name.starts_with(pattern) } else { name == pattern }
}

fn layer_violations(graph: &Graph) -> Vec<String> {
    let mut violations = Vec::new();
    let mut rules = LAYERS.to_vec();
    for (position, &folder) in AGENT_FOLDERS.iter().enumerate() {
        rules.push((folder, &AGENT_FOLDERS[position + 1..]));
    }
    for (layer, above) in rules {
        for (member, directory) in graph.members.iter().filter(|(_, directory)| directory.starts_with(layer)) {
            let dependencies = graph.direct(member).filter_map(|name| graph.members.get(name));
            for dependency in dependencies.filter(|dependency| above.iter().any(|name| dependency.starts_with(name))) {
                violations.push(format!("{} must not depend on {}", directory.display(), dependency.display()));
            }
        }
    }
    violations
}

fn size_violations(crates: &[(PathBuf, usize)]) -> Vec<String> {
    let mut violations = Vec::new();
    for (path, lines) in crates.iter().filter(|(_, lines)| *lines > CRATE_LINES_MAX) {
        violations.push(format!("{} has {lines} product lines, over {CRATE_LINES_MAX}: split it", path.display()));
    }
    let total: usize = crates.iter().map(|(_, lines)| lines).sum();
    if total > PRODUCT_LINES_MAX {
        violations.push(format!(
            "the product has {total} lines, over {PRODUCT_LINES_MAX}: delete some; `cargo xtask weight` shows where they are"
        ));
    }
    violations
}

fn cycle_violations(src: &Path, sources: &[(PathBuf, String)]) -> Result<Vec<String>> {
    let relative = |(file, text): &(PathBuf, String)| Some((file.strip_prefix(src).ok()?.to_owned(), text.clone()));
    let files: Vec<_> = sources.iter().filter_map(relative).collect();
    ensure!(!files.is_empty(), "{} has no sources", src.display());
    Ok(module_cycles::find(&files)?.into_iter().map(|line| format!("{}/{line}", src.display())).collect())
}

fn source_violations(file: &Path, text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let within = |dirs: &[&str]| dirs.iter().any(|dir| file.to_string_lossy().starts_with(dir));
    let is_own_rule_book = file == Path::new("xtask/src/tidy.rs");
    let is_test = is_test(file);
    if is_own_rule_book {
        return violations;
    }
    if !is_test && !text.starts_with("//!") && !text.starts_with("#![") {
        violations.push(format!("{}: has no module documentation (//!)", file.display()));
    }
    let fences = |fence: &str| text.lines().filter(|line| line.trim_start().starts_with(fence)).count();
    if fences("/// ```") + fences("//! ```") != 2 * (fences("/// ```text") + fences("//! ```text")) {
        violations.push(format!(
            "{}: documentation tests are not run; write a test, or mark the block `text`",
            file.display()
        ));
    }
    if !within(&UNSAFE_ALLOWED)
        && code_lines(text).any(|(_, line)| line.contains("unsafe {") || line.contains("unsafe impl"))
    {
        violations.push(format!("{}: unsafe is allowed only in {}", file.display(), UNSAFE_ALLOWED.join(", ")));
    }
    if !within(&PROTOBUF_ALLOWED)
        && code_lines(text).any(|(_, line)| line.contains("wire::pb") || line.contains("wire::csi"))
    {
        violations.push(format!("{}: generated protobuf types stop at wire and the gRPC handlers", file.display()));
    }
    if within(&HTTP_HANDLERS) && !file.ends_with("identifiers.rs") {
        let imports_key = |line: &str| line.starts_with("use model::namespace::") && line.contains("key");
        let joins = |line: &str| imports_key(line) || JOINING_WORDS.iter().any(|word| line.contains(word));
        for (number, _) in code_lines(text).filter(|(_, line)| joins(line)) {
            violations.push(format!("{}:{number}: use `NamespaceName` to put a name into a namespace", file.display()));
        }
    }
    if !is_test && is_in_pure_crate(file) {
        for (number, line) in code_lines(text) {
            for word in IMPURE_WORDS.iter().filter(|word| line.contains(**word)) {
                violations.push(format!("{}:{number}: a pure crate must not use `{word}`", file.display()));
            }
        }
    }
    violations
}

fn is_in_pure_crate(file: &Path) -> bool {
    let parts: Vec<_> = file.iter().map(|part| part.to_string_lossy()).collect();
    parts.windows(2).any(|pair| pair[1] == "src" && PURE.contains(&pair[0].as_ref()))
}

/// The lines before an inline test module, without comments, numbered from 1.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().enumerate().map(|(number, line)| (number + 1, line));
    lines.take_while(|(_, line)| line.trim() != "#[cfg(test)]").filter(|(_, line)| !line.trim_start().starts_with("//"))
}

/// Checks that every workspace member inherits the lints, and that no dependency is declared twice.
fn manifest_violations() -> Result<Vec<String>> {
    let mut violations = Vec::new();
    let mut git = std::process::Command::new("git");
    let listing = git.args(["ls-files", "*/Cargo.toml"]).current_dir(build::root()).output().context("git ls-files")?;
    for file in String::from_utf8(listing.stdout)?.lines() {
        let text = std::fs::read_to_string(build::root().join(file))?;
        if text.contains("\n[workspace]\n") {
            continue; // one of its own
        }
        if !text.contains("[lints]\nworkspace = true") {
            violations.push(format!("{file}: does not inherit the workspace's lints"));
        }
        let enables_user = text.lines().any(|line| line.starts_with("abi =") && line.contains("\"user\""));
        if enables_user && file != "node-agent/kernel/bpf-loader/Cargo.toml" {
            violations.push(format!("{file}: only bpf-loader may enable abi's feature `user`"));
        }
        // A crate may have a version of its own, and says why.
        let after_package = text.split_once("[package]").and_then(|(_, rest)| rest.split_once("\n["));
        if after_package.is_some_and(|(_, tables)| tables.contains("version = \"")) {
            violations.push(format!("{file}: versions belong in the root's [workspace.dependencies]"));
        }
    }
    Ok(violations)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn graph(edges: &[(&str, &str)]) -> Graph {
        let mut graph = Graph { edges: BTreeMap::new(), members: BTreeMap::new() };
        for (from, to) in edges {
            graph.members.insert((*from).to_owned(), from.into());
            graph.edges.entry((*from).to_owned()).or_default().insert((*to).to_owned());
            graph.edges.entry((*to).to_owned()).or_default();
        }
        graph
    }

    #[test]
    fn pure_crate_that_gains_a_runtime_by_a_detour_is_named() {
        let violations = dependency_violations(&graph(&[("scheduler", "helper"), ("helper", "tokio")]));
        assert_eq!(violations, ["scheduler is pure and must not depend on tokio"]);
    }

    #[test]
    fn the_control_plane_must_not_depend_on_node_crates() {
        let edges =
            [("control/jobs/jobspec", "node-agent/template"), ("node-agent/template", "control/scheduling/liveness")];
        assert_eq!(layer_violations(&graph(&edges)), ["control/jobs/jobspec must not depend on node-agent/template"]);
    }

    #[test]
    fn a_folder_of_the_agent_must_not_depend_on_one_above_it() {
        let edges = [
            ("node-agent/process/agent-core", "node-agent/tasks/drivers"),
            ("node-agent/tasks/drivers", "node-agent/process/agent-core"),
        ];
        let expected = ["node-agent/tasks/drivers must not depend on node-agent/process/agent-core"];
        assert_eq!(layer_violations(&graph(&edges)), expected);
    }

    #[test]
    fn a_crate_over_the_line_limit_is_named() {
        let crates = [("cli".into(), 20_001), ("common/domain/model".into(), 20_000)];
        assert_eq!(size_violations(&crates), ["cli has 20001 product lines, over 20000: split it"]);
    }

    #[test]
    fn the_product_has_a_limit_although_each_crate_is_within_its_own() {
        let mut crates = vec![(PathBuf::from("crate"), 20_000); 20];
        assert!(size_violations(&crates).is_empty());
        crates.push(("last".into(), 1));
        assert!(size_violations(&crates)[0].starts_with("the product has 400001 lines, over 400000"));
    }

    #[test]
    fn client_commands_and_proxies_must_not_depend_on_what_takes_long_to_build() {
        let edges = [("agent-net", "agent-core"), ("cli-workloads", "agent-core"), ("ingress", "drivers")];
        let expected = ["cli-workloads must not depend on agent-core", "ingress must not depend on drivers"];
        assert_eq!(dependency_violations(&graph(&edges)), expected);
    }

    #[test]
    fn only_dataplane_may_know_model_and_abi() {
        let both = [("dataplane", "model"), ("dataplane", "abi"), ("dns", "model"), ("dns", "abi")];
        assert_eq!(dependency_violations(&graph(&both)), ["dns depends on both model and abi; only dataplane may"]);
    }

    #[test]
    fn clock_in_a_pure_source_is_named_and_its_tests_are_free() {
        let text = "//! Owns it.\nfn f() { std::time::Instant::now(); }\n#[cfg(test)]\nmod tests { use std::fs; }\n";
        let violations = source_violations(Path::new("control/scheduling/scheduler/src/lib.rs"), text);
        assert_eq!(violations, ["control/scheduling/scheduler/src/lib.rs:2: a pure crate must not use `Instant::now`"]);
    }

    #[test]
    fn only_validated_names_are_joined_with_namespaces() {
        let text = "//! Owns it.\nuse model::namespace::{DEFAULT, key};\nfn f() { JobId::new(a, b); }\n";
        assert_eq!(source_violations(Path::new("control/api/api-nomad/src/jobs.rs"), text).len(), 2);
        assert!(source_violations(Path::new("control/api/api-core/src/identifiers.rs"), text).is_empty());
    }

    #[test]
    fn code_in_documentation_is_named() {
        let violations = |block: &str| {
            source_violations(Path::new("cli/src/a.rs"), &format!("//! Owns it.\n/// {block}\n/// ```\n"))
        };
        assert_eq!((violations("```text").len(), violations("```").len(), violations("```no_run").len()), (0, 1, 1));
    }

    #[test]
    fn unsafe_outside_its_places_is_named() {
        let text = "//! Owns it.\nfn f() { unsafe { g() } }\n";
        assert_eq!(source_violations(Path::new("control/process/server/src/lib.rs"), text).len(), 1);
        assert!(source_violations(Path::new("node-agent/kernel/bpf-loader/src/sys.rs"), text).is_empty());
    }
}

//! Checks that a release is compiled from the same code as the binary that the tests run, so that it cannot break alone.
//! Building one takes half an hour, and even checking its types would compile every library again.
//!
//! The two could differ by `#[cfg(debug_assertions)]`, and by the features of libraries that only tests ask for.
//! Benchmarks must not ask for such features either, or they would compile the release a second time.

use super::code_lines;
use crate::build::cargo;
use crate::workspace::{self, Source, is_test};
use anyhow::Result;
use std::collections::BTreeSet;

/// The features that only the tested binary has, each with the text by which code uses it.
const TEST_FEATURES: [(&str, &[&str]); 2] = [
    ("tokio/test-util", &["time::pause", "time::resume", "time::advance", "start_paused"]),
    ("otlp/mock", &["otlp::mock"]),
];

/// Beginnings of the paths of sources that are not part of the binary.
const OUTSIDE_BINARY: [&str; 2] = ["xtask/", "ebpf/programs/"];

pub fn violations(sources: &[Source]) -> Result<Vec<String>> {
    let release = feature_list(&["--package", "meshctl"])?;
    let tested = feature_list(&["--package", "meshctl", "--package", "features"])?;
    let mut violations = feature_violations(&release, &tested);
    violations.extend(sources.iter().flat_map(source_violations));
    violations.extend(benchmark_violations(&release)?);
    Ok(violations)
}

fn benchmark_violations(release: &str) -> Result<Vec<String>> {
    let packages = workspace::packages()?;
    let mut arguments = vec!["--edges", "dev", "--package", "meshctl"];
    for package in &packages {
        if package.targets.iter().any(|target| target.kind == "bench") {
            arguments.extend(["--package", &package.id]);
        }
    }
    let added = added_features(release, &feature_list(&arguments)?);
    let advice = "enable it in Cargo.toml, or give the benchmarks a crate of their own, like tests/server-bench";
    Ok(added.iter().map(|name| format!("a crate with benchmarks enables {name} for its tests: {advice}")).collect())
}

/// A line for each crate that is compiled for these packages: its name and version, `|`, and its features.
fn feature_list(packages: &[&str]) -> Result<String> {
    let tree = ["tree", "--locked", "--edges", "normal,no-proc-macro", "--prefix", "none", "--format", "{p}|{f}"];
    netns::run(cargo().args(tree).args(packages))
}

fn feature_violations(release: &str, tested: &str) -> Vec<String> {
    let mut violations = Vec::new();
    for name in added_features(release, tested) {
        if !TEST_FEATURES.iter().any(|(allowed, _)| *allowed == name) {
            violations.push(format!("only tests enable {name}: enable it in Cargo.toml, or list it in {}", file!()));
        }
    }
    violations
}

/// The features, as `crate/feature`, that another build adds to the crates of the release.
fn added_features(release: &str, other_build: &str) -> Vec<String> {
    let released = features(release);
    let mut added = Vec::new();
    for (library, feature) in features(other_build).difference(&released) {
        if released.iter().any(|(linked, _)| linked == library) {
            added.push(format!("{}/{feature}", library.split(' ').next().unwrap_or_default()));
        }
    }
    added
}

/// Pairs of a crate and one of its features. Every crate also has the empty feature.
fn features(list: &str) -> BTreeSet<(&str, &str)> {
    let mut pairs = BTreeSet::new();
    for (library, features) in list.lines().filter_map(|line| line.trim_end_matches(" (*)").split_once('|')) {
        pairs.extend(features.split(',').chain([""]).map(|feature| (library, feature)));
    }
    pairs
}

fn source_violations((file, text): &Source) -> Vec<String> {
    let is_benchmark = file.iter().any(|part| part == "benches");
    if is_test(file) || is_benchmark || OUTSIDE_BINARY.iter().any(|directory| file.starts_with(directory)) {
        return Vec::new();
    }
    let mut violations = Vec::new();
    for (number, line) in code_lines(text) {
        let place = format!("{}:{number}", file.display());
        if line.contains("[cfg") && line.contains("debug_assertions") {
            violations.push(format!("{place}: use `cfg!(debug_assertions)`, so that every build compiles both cases"));
        }
        for (feature, words) in TEST_FEATURES {
            if words.iter().any(|word| line.contains(word)) {
                violations.push(format!("{place}: a release is built without {feature}"));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_feature_that_only_tests_give_to_a_library_of_the_binary_is_named() {
        let release = "serde v1.0.0|std\ntokio v1.0.0|\nserde v1.0.0|std (*)";
        let tested = "serde v1.0.0|rc,std (*)\ntokio v1.0.0|test-util\nproptest v1.0.0|std";
        let violations = feature_violations(release, tested);
        assert_eq!(violations.len(), 1, "{violations:?}");
        assert!(violations[0].starts_with("only tests enable serde/rc"), "{violations:?}");
    }

    #[test]
    fn code_that_only_one_of_the_builds_compiles_is_named() {
        let text = "#[cfg(not(debug_assertions))]\ncfg!(debug_assertions)\ntokio::time::pause();\n\
                    #[cfg(test)]\ntokio::time::pause();";
        let violations = source_violations(&("cli/src/a.rs".into(), text.into()));
        let places: Vec<_> = violations.iter().filter_map(|violation| violation.split(": ").next()).collect();
        assert_eq!(places, ["cli/src/a.rs:1", "cli/src/a.rs:3"]);
    }
}

//! Which tests to run. The flags have the meaning that they have for `cargo test`.

use super::job::LABS;
use super::program::{Program, Test};
use super::tier::Tier;
use crate::workspace::{Package, Target};
use anyhow::{Context, Result, ensure};
use clap::Args;
use std::collections::BTreeSet;

/// Integration test programs that mostly wait.
const BUILT_FIRST: [&str; 4] = [LABS, "cluster", "tasks", "volumes"];

#[derive(Args, Default)]
pub struct Selection {
    /// Only the tests of this crate; may be repeated.
    #[arg(short, long = "package", value_name = "CRATE")]
    pub packages: Vec<String>,
    /// Only the unit tests of libraries.
    #[arg(long)]
    pub lib: bool,
    /// Only this integration test program, such as `labs`; may be repeated.
    #[arg(long = "test", value_name = "PROGRAM")]
    pub programs: Vec<String>,
    /// Only the tests whose names contain one of these.
    pub filters: Vec<String>,
    /// Passed on to the test programs, e.g. `-- --nocapture`.
    #[arg(last = true)]
    pub harness_arguments: Vec<String>,
    #[arg(skip)]
    pub tier: Tier,
    /// Of the labs, only these modules.
    #[arg(skip)]
    pub labs: Option<BTreeSet<&'static str>>,
}

impl Selection {
    /// The selected packages that have a selected test program.
    pub fn choose_packages<'a>(&self, all: &'a [Package]) -> Result<Vec<&'a Package>> {
        let mut chosen = Vec::new();
        for name in &self.packages {
            let package = all.iter().find(|package| package.name == *name);
            chosen.push(package.with_context(|| format!("no crate is named {name}; ARCHITECTURE.md lists them"))?);
        }
        if self.packages.is_empty() {
            chosen.extend(all);
        }
        for name in &self.programs {
            let is_known = self.targets(&chosen).any(|target| target.kind == "test" && target.name == *name);
            ensure!(is_known, "the selected crates have no test program named {name}");
        }
        chosen.retain(|package| self.tier.has_package(&package.name));
        chosen.retain(|package| package.targets.iter().any(|target| self.has_target(target)));
        Ok(chosen)
    }

    /// Whether it names no crate, program or test. After `--`, a word that is no flag may be a test's name.
    pub fn names_nothing(&self) -> bool {
        let has_only_flags =
            self.harness_arguments.iter().all(|word| word.starts_with('-') || word.parse::<u32>().is_ok());
        self.packages.is_empty() && !self.lib && self.programs.is_empty() && self.filters.is_empty() && has_only_flags
    }

    /// Whether a test that has passed the filters is of the selected tier and labs.
    pub(super) fn has_test(&self, package: &Package, program: &Program, test: &Test) -> bool {
        let lab = program.is(LABS).then_some(test.name.as_str());
        if let Some(module) = lab.and_then(|name| name.split("::").next())
            && self.labs.as_ref().is_some_and(|labs| !labs.contains(module))
        {
            return false;
        }
        self.tier.has_test(&package.name, lab, &test.condition)
    }

    /// Whether no program or test is picked from the selected packages by its name.
    pub fn has_whole_packages(&self) -> bool {
        !self.lib && self.programs.is_empty() && self.filters.is_empty() && self.harness_arguments.is_empty()
    }

    pub fn has_target(&self, target: &Target) -> bool {
        let has_all = !self.lib && self.programs.is_empty();
        target.has_tests
            && match target.kind.as_str() {
                "lib" => has_all || self.lib,
                "test" => has_all || self.programs.contains(&target.name),
                "bin" => has_all,
                _ => false,
            }
    }

    /// Cargo's arguments for the selected programs that mostly wait, and should therefore start first.
    pub(super) fn waiting_targets<'a>(&self, packages: &[&'a Package]) -> Vec<&'a str> {
        let waiting = self.targets(packages).filter(|target| target.kind == "test");
        let waiting = waiting.filter(|target| BUILT_FIRST.contains(&target.name.as_str()));
        waiting.flat_map(|target| ["--test", &target.name]).collect()
    }

    /// Cargo's arguments for all selected programs. There are no documentation tests: `cargo xtask tidy` checks that.
    pub(super) fn all_targets<'a>(&self, packages: &[&'a Package]) -> Vec<&'a str> {
        let mut arguments = Vec::new();
        for target in self.targets(packages) {
            match target.kind.as_str() {
                "bin" => arguments.extend(["--bin", &target.name]),
                "test" => arguments.extend(["--test", &target.name]),
                _ if arguments.contains(&"--lib") => {}
                _ => arguments.push("--lib"),
            }
        }
        arguments
    }

    fn targets<'a>(&self, packages: &[&'a Package]) -> impl Iterator<Item = &'a Target> {
        packages.iter().flat_map(|package| &package.targets).filter(|target| self.has_target(target))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, targets: &[(&str, &str, bool)]) -> Package {
        let targets =
            targets.iter().map(|&(kind, name, has_tests)| Target { kind: kind.into(), name: name.into(), has_tests });
        Package { name: name.into(), targets: targets.collect(), ..Package::default() }
    }

    fn workspace() -> [Package; 2] {
        let targets = [
            ("lib", "netns", true),
            ("bin", "lab-app", false),
            ("bin", "tool", true),
            ("test", "formats", true),
            ("test", "labs", true),
            ("bench", "speed", false),
        ];
        [package("netns", &targets), package("model", &[("lib", "model", true)])]
    }

    #[test]
    fn every_target_with_tests_is_built_and_those_that_wait_come_first() {
        let workspace = workspace();
        let all = Selection::default();
        let packages = all.choose_packages(&workspace).unwrap();
        assert_eq!(all.waiting_targets(&packages), ["--test", "labs"]);
        assert_eq!(all.all_targets(&packages), ["--lib", "--bin", "tool", "--test", "formats", "--test", "labs"]);
    }

    #[test]
    fn a_program_selects_its_package_and_an_unknown_one_is_an_error() {
        let workspace = workspace();
        let mut labs = Selection { programs: vec!["labs".into()], ..Selection::default() };
        let packages = labs.choose_packages(&workspace).unwrap();
        assert_eq!(packages.len(), 1);
        assert_eq!(labs.all_targets(&packages), ["--test", "labs"]);
        labs.packages.push("model".into());
        assert!(labs.choose_packages(&workspace).unwrap_err().to_string().ends_with("no test program named labs"));
    }
}

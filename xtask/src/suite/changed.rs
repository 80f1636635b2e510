//! Finds the packages and labs whose tests a change can affect. When in doubt, a package is included.

use super::labs;
use crate::workspace::{self, Package, Source, git_paths, owner};
use anyhow::{Context, Result};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// Files that decide how every package is built.
const BUILD_SETTINGS: [&str; 4] = ["Cargo.toml", "Cargo.lock", "rust-toolchain.toml", ".cargo"];

/// Folders of a package that no other package is built from.
const TEST_FOLDERS: [&str; 3] = ["tests", "benches", "fuzz"];

pub struct Affected<'a> {
    pub packages: Vec<&'a Package>,
    /// Modules of the labs.
    pub labs: BTreeSet<&'static str>,
}

/// What to test after the changes since a revision, including those that are not committed.
pub fn since<'a>(revision: &str, packages: &'a [Package]) -> Result<Affected<'a>> {
    let mut files = git_paths(&["diff", "-z", "--name-only", "--no-renames", "--end-of-options", revision, "--"])
        .with_context(|| format!("failed to list the changes since {revision}"))?;
    files.extend(git_paths(&["ls-files", "-z", "--others", "--exclude-standard"])?);
    Ok(affected(&files, packages, &workspace::sources()?))
}

/// Whether the tests of a package start the `meshctl` binary, on which cargo knows no dependency.
fn runs_binary(package: &Package) -> bool {
    matches!(package.name.as_str(), labs::PACKAGE | "storage")
}

fn affected<'a>(files: &[PathBuf], packages: &'a [Package], sources: &[Source]) -> Affected<'a> {
    if files.iter().any(|file| BUILD_SETTINGS.iter().any(|name| file.starts_with(name))) {
        return Affected { packages: packages.iter().collect(), labs: labs::all() };
    }

    // Code may also read a file, or embed it, from anywhere in the repository.
    let mut touched = Vec::new();
    for file in files {
        touched.push((file.as_path(), true));
        touched.extend(mentions(file, sources).into_iter().map(|(source, line)| (source, line.contains("include_"))));
    }

    let mut retested = BTreeSet::new();
    let mut labs = BTreeSet::new();
    for (file, is_compiled) in touched {
        let Some(package) = owner(packages, file) else { continue };
        retested.insert(&package.name);
        if package.name == labs::PACKAGE {
            labs.extend(labs::using(file));
        }
        if is_compiled && !is_only_for_tests(package, file) {
            for user in users_of(package, packages) {
                retested.insert(&user.name);
                if user.name == labs::PACKAGE {
                    labs.extend(labs::concerning(&package.name));
                }
            }
        }
    }
    Affected { packages: packages.iter().filter(|package| retested.contains(&package.name)).collect(), labs }
}

/// The packages whose tests run the code of this one.
fn users_of<'a>(changed: &Package, packages: &'a [Package]) -> Vec<&'a Package> {
    // Whatever depends on rebuilt code is rebuilt, too.
    let mut rebuilt = BTreeSet::from([&changed.name]);
    while let Some(dependent) = packages.iter().find(|package| {
        !rebuilt.contains(&package.name) && package.dependencies.iter().any(|name| rebuilt.contains(name))
    }) {
        rebuilt.insert(&dependent.name);
    }

    let is_binary_rebuilt = rebuilt.iter().any(|name| *name == "meshctl");
    let is_user = |package: &&Package| {
        rebuilt.iter().any(|name| package.depends_on(name)) || is_binary_rebuilt && runs_binary(package)
    };
    packages.iter().filter(is_user).collect()
}

fn is_only_for_tests(package: &Package, file: &Path) -> bool {
    let inside = file.strip_prefix(&package.directory).unwrap_or(file);
    workspace::is_test(inside) || TEST_FOLDERS.iter().any(|folder| inside.starts_with(folder))
}

/// The lines of code with a path that may lead to a file: one that names the file or a folder above it.
fn mentions<'a>(file: &Path, sources: &'a [Source]) -> Vec<(&'a Path, &'a str)> {
    if file.extension().is_some_and(|extension| extension == "rs") {
        return Vec::new();
    }
    let mut patterns = Vec::new();
    for path in file.ancestors().filter(|path| !path.as_os_str().is_empty()) {
        for start in ["\"", "../"] {
            for end in ["\"", "/\"", "/{"] {
                patterns.push(format!("{start}{}{end}", path.display()));
            }
        }
    }
    let lines = sources.iter().flat_map(|(source, text)| text.lines().map(move |line| (source.as_path(), line)));
    lines.filter(|(_, line)| line.contains('"') && patterns.iter().any(|pattern| line.contains(pattern))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(name: &str, directory: &str, dependencies: &[&str], dev_dependencies: &[&str]) -> Package {
        let set = |names: &[&str]| names.iter().map(|name| name.to_string()).collect();
        Package {
            name: name.into(),
            directory: directory.into(),
            dependencies: set(dependencies),
            dev_dependencies: set(dev_dependencies),
            ..Package::default()
        }
    }

    /// Compares the packages, and returns the labs.
    fn check(file: &str, expected: &[&str]) -> BTreeSet<&'static str> {
        let packages = [
            package("meshctl", "cli", &["commands"], &[]),
            package("commands", "cli/commands", &["jobspec"], &[]),
            package("jobspec", "control/jobs/jobspec", &["model"], &["fixtures"]),
            package("model", "common/domain/model", &[], &[]),
            package("fixtures", "tests/fixtures", &[], &[]),
            package("netns", "tests/netns", &[], &[]),
        ];
        let sources = [
            ("tests/netns/tests/labs/manual/mod.rs".into(), r#"read("docs/start.md")"#.into()),
            ("control/jobs/jobspec/src/tests.rs".into(), r#"read_dir("../../examples")"#.into()),
            ("cli/commands/src/init.rs".into(), r#"include_str!("../../../examples/web.hcl")"#.into()),
        ];
        let found = affected(&[file.into()], &packages, &sources);
        assert_eq!(found.packages.iter().map(|package| package.name.as_str()).collect::<Vec<_>>(), expected, "{file}");
        found.labs
    }

    #[test]
    fn code_affects_its_dependents_and_the_labs_that_run_the_binary() {
        check("control/jobs/jobspec/src/lib.rs", &["meshctl", "commands", "jobspec", "netns"]);
        check("cli/commands/src/lib.rs", &["meshctl", "commands", "netns"]);
    }

    #[test]
    fn tests_and_their_libraries_do_not_affect_dependents() {
        check("common/domain/model/tests/codec.rs", &["model"]);
        check("common/domain/model/src/job/tests.rs", &["model"]);
        check("tests/fixtures/src/lib.rs", &["jobspec", "fixtures"]);
    }

    #[test]
    fn other_files_affect_the_packages_that_read_or_embed_them() {
        check("examples/batch.hcl", &["jobspec"]);
        check("examples/web.hcl", &["meshctl", "commands", "jobspec", "netns"]);
        check("LICENSE", &[]);
    }

    #[test]
    fn a_crate_selects_the_labs_that_name_it_or_else_all() {
        let labs = check("control/jobs/jobspec/src/lib.rs", &["meshctl", "commands", "jobspec", "netns"]);
        assert!(labs.contains("essentials") && labs.contains("invalid_input") && !labs.contains("mesh"), "{labs:?}");
        let labs = check("common/domain/model/src/lib.rs", &["meshctl", "commands", "jobspec", "model", "netns"]);
        assert_eq!(labs, labs::all());
    }

    #[test]
    fn a_labs_own_files_select_only_that_lab() {
        assert_eq!(check("tests/netns/tests/labs/mtu.rs", &["netns"]), ["mtu"].into());
        assert_eq!(check("tests/netns/tests/labs/mesh/observe.py", &["netns"]), ["mesh"].into());
        assert_eq!(check("docs/start.md", &["netns"]), ["manual"].into());
        assert_eq!(check("tests/netns/src/cluster.rs", &["netns"]), labs::all());
    }

    #[test]
    fn build_settings_affect_everything() {
        check("Cargo.lock", &["meshctl", "commands", "jobspec", "model", "fixtures", "netns"]);
    }
}

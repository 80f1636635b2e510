//! The workspace's packages and their sources, as cargo and git describe them.

use crate::build::{self, root};
use anyhow::{Context, Result};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A member of the workspace.
#[derive(Clone, Debug, Default)]
pub struct Package {
    pub name: String,
    /// Selects it on cargo's command line, also if a library has the same name.
    pub id: String,
    /// Relative to the repository's root.
    pub directory: PathBuf,
    /// Normal and build dependencies.
    pub dependencies: BTreeSet<String>,
    pub dev_dependencies: BTreeSet<String>,
    pub targets: Vec<Target>,
}

/// A library, binary, integration test or benchmark of a package.
#[derive(Clone, Debug)]
pub struct Target {
    /// Cargo's word for it: `lib`, `bin`, `test` and so on.
    pub kind: String,
    pub name: String,
    /// Whether `cargo test` builds it as a test program.
    pub has_tests: bool,
}

/// A Rust file: its path relative to the repository's root, and its text.
pub type Source = (PathBuf, String);

pub fn packages() -> Result<Vec<Package>> {
    let arguments = ["metadata", "--format-version", "1", "--no-deps", "--locked"];
    let metadata: Value = serde_json::from_str(&netns::run(build::cargo().args(arguments))?)?;
    let packages: Option<Vec<Package>> = array(&metadata["packages"]).iter().map(Package::from_json).collect();
    packages.context("cargo metadata describes a package without a name, or outside the repository")
}

/// The package that a file belongs to: the innermost one, where packages are nested.
pub fn owner<'a>(packages: &'a [Package], file: &Path) -> Option<&'a Package> {
    let enclosing = packages.iter().filter(|package| file.starts_with(&package.directory));
    enclosing.max_by_key(|package| package.directory.as_os_str().len())
}

/// All Rust files of the repository, including those that are not committed yet.
pub fn sources() -> Result<Vec<Source>> {
    let mut sources = Vec::new();
    for file in files("*.rs")? {
        let text = std::fs::read_to_string(root().join(&file))
            .with_context(|| format!("failed to read {}", file.display()))?;
        sources.push((file, text));
    }
    Ok(sources)
}

/// The files of the repository that match a pattern, including those that are not committed yet.
pub fn files(pattern: &str) -> Result<Vec<PathBuf>> {
    let mut files = git_paths(&["ls-files", "-z", "--cached", "--others", "--exclude-standard", pattern])?;
    // git still lists a file whose deletion is not staged.
    files.retain(|file| root().join(file).exists());
    files.sort();
    Ok(files)
}

/// Whether a file contains only tests, by its name.
pub fn is_test(file: &Path) -> bool {
    file.iter().any(|part| part == "tests") || file.to_string_lossy().ends_with("tests.rs")
}

/// Runs a git command that prints paths separated by NUL bytes.
pub fn git_paths(arguments: &[&str]) -> Result<Vec<PathBuf>> {
    let output = netns::run(Command::new("git").args(arguments).current_dir(root()))?;
    Ok(output.split_terminator('\0').map(PathBuf::from).collect())
}

/// The items of a JSON array; none for any other value.
pub fn array(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

impl Package {
    pub fn depends_on(&self, name: &str) -> bool {
        self.dependencies.contains(name) || self.dev_dependencies.contains(name)
    }

    fn from_json(package: &Value) -> Option<Package> {
        let directory = Path::new(package["manifest_path"].as_str()?).parent()?.strip_prefix(root()).ok()?;
        let mut result = Package {
            name: package["name"].as_str()?.to_owned(),
            id: package["id"].as_str()?.to_owned(),
            directory: directory.to_owned(),
            ..Package::default()
        };
        for dependency in array(&package["dependencies"]) {
            let name = dependency["name"].as_str()?.to_owned();
            if dependency["kind"] == "dev" {
                result.dev_dependencies.insert(name);
            } else {
                result.dependencies.insert(name);
            }
        }
        for target in array(&package["targets"]) {
            result.targets.push(Target {
                kind: target["kind"][0].as_str()?.to_owned(),
                name: target["name"].as_str()?.to_owned(),
                has_tests: target["test"].as_bool()?,
            });
        }
        Some(result)
    }
}

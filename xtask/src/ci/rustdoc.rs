//! Runs rustdoc's lints, such as that for broken links, on every library and binary of the workspace.
//!
//! `cargo doc` would first compile every dependency again, in the form that `cargo check` makes. So rustdoc is called
//! directly, with the libraries that the tests' build has made.

use crate::build::arch::Arch;
use crate::build::{self, cargo, root};
use crate::workspace::array;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// What cargo says about the workspace and its build.
struct Build {
    metadata: Value,
    messages: Vec<Value>,
}

pub fn run() -> Result<()> {
    let output =
        netns::run(cargo().args(["build", "--locked", "--workspace", "--message-format", "json-render-diagnostics"]))?;
    let messages = output.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let build = Build { metadata: build::metadata()?, messages };

    let mut checked = 0;
    let mut failed = Vec::new();
    for member in array(&build.metadata["workspace_members"]) {
        for artifact in build.crates_of(member) {
            checked += 1;
            if !build.rustdoc(artifact)?.status().context("failed to start rustdoc")?.success() {
                failed.push(text(&artifact["target"]["name"])?);
            }
        }
    }
    ensure!(checked > 0, "cargo has named no crate of the workspace");
    ensure!(failed.is_empty(), "rustdoc complains about {}", failed.join(", "));
    println!("rustdoc: {checked} crates are ok");
    Ok(())
}

impl Build {
    /// The compiled library, macros and binaries of a package. Build scripts have copies of their own of libraries.
    fn crates_of(&self, package: &Value) -> Vec<&Value> {
        let artifacts = self.messages_of(package, "compiler-artifact");
        artifacts
            .filter(|one| one["target"]["kind"][0] == "proc-macro" || is_for_target(&one["filenames"][0]))
            .collect()
    }

    fn messages_of(&self, package: &Value, reason: &str) -> impl Iterator<Item = &Value> {
        self.messages.iter().filter(move |message| message["reason"] == reason && message["package_id"] == *package)
    }

    fn rustdoc(&self, artifact: &Value) -> Result<Command> {
        let package = &artifact["package_id"];
        let target = &artifact["target"];
        let mut rustdoc = Command::new("rustdoc");
        rustdoc.current_dir(root()).arg(text(&target["src_path"])?);
        rustdoc.args(["--crate-name", &text(&target["name"])?.replace('-', "_")]);
        rustdoc.args(["--crate-type", text(&target["crate_types"][0])?, "--edition", text(&target["edition"])?]);
        // The crates are internal, so their readers see the private items too.
        rustdoc.args(["--document-private-items", "-Dwarnings", "-Arustdoc::private-intra-doc-links"]);
        // `--check` writes no pages. It is unstable, but the toolchain is pinned.
        rustdoc.args(["-Zunstable-options", "--check"]).env("RUSTC_BOOTSTRAP", "1");
        for feature in array(&artifact["features"]) {
            rustdoc.arg(format!("--cfg=feature={feature}"));
        }

        // What `env!` reads.
        let directory =
            Path::new(text(&artifact["manifest_path"])?).parent().context("a manifest without a directory")?;
        rustdoc.env("CARGO_MANIFEST_DIR", directory).env("CARGO_PKG_VERSION", env!("CARGO_PKG_VERSION"));
        for script in self.messages_of(package, "build-script-executed") {
            rustdoc.env("OUT_DIR", text(&script["out_dir"])?);
            for variable in array(&script["env"]) {
                rustdoc.env(text(&variable[0])?, text(&variable[1])?);
            }
        }

        // The direct dependencies, and where theirs are.
        for (name, library) in self.dependencies(artifact)? {
            rustdoc.arg(format!("--extern={name}={}", metadata_file(library).context("a library without a file")?));
        }
        let libraries = self.messages.iter().filter(|message| message["target"]["kind"][0] != "custom-build");
        let directories = libraries.filter_map(metadata_file).filter_map(|file| Path::new(file).parent());
        rustdoc.args(directories.map(|directory| format!("-Ldependency={}", directory.display())));
        Ok(rustdoc)
    }

    /// The libraries that a crate can name, each with that name.
    fn dependencies(&self, artifact: &Value) -> Result<Vec<(&str, &Value)>> {
        let package = &artifact["package_id"];
        let node = array(&self.metadata["resolve"]["nodes"]).iter().find(|node| node["id"] == *package);
        let mut libraries = Vec::new();
        for dependency in array(&node.context("cargo metadata lacks a package")?["deps"]) {
            let is_normal = array(&dependency["dep_kinds"]).iter().any(|kind| kind["kind"].is_null());
            if is_normal && let Some(library) = self.library_of(&dependency["pkg"]) {
                libraries.push((text(&dependency["name"])?, library));
            }
        }
        // A binary can also name the library of its package.
        if let Some(own) = self.library_of(package).filter(|own| *own != artifact) {
            libraries.push((text(&own["target"]["name"])?, own));
        }
        Ok(libraries)
    }

    fn library_of(&self, package: &Value) -> Option<&Value> {
        self.crates_of(package).into_iter().find(|artifact| artifact["executable"].is_null())
    }
}

/// Cargo names it last. Each crate has a directory of its own for it.
fn metadata_file(artifact: &Value) -> Option<&str> {
    array(&artifact["filenames"]).last()?.as_str()
}

fn is_for_target(file: &Value) -> bool {
    let directory = netns::artifacts::target_dir().join(Arch::HOST.triple());
    file.as_str().is_some_and(|file| Path::new(file).starts_with(directory))
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("cargo printed {value} in place of a string"))
}

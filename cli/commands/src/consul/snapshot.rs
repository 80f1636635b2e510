//! `consul snapshot`. A snapshot has the whole cluster's state, including jobs.

use anyhow::{Context, Result, ensure};
use atomic_file::{AtomicFile, Durability};
use cli_consul::{Api, Arguments, Command};
use server::SnapshotMeta;
use std::fs::File;
use std::path::Path;

pub(super) const COMMANDS: &[Command] = &[
    Command { name: "snapshot save", usage: "FILE", summary: "Save the servers' state", flags: &[], run: save },
    Command { name: "snapshot restore", usage: "FILE", summary: "Restore a snapshot", flags: &[], run: restore },
    Command { name: "snapshot inspect", usage: "FILE", summary: "Verify and describe one", flags: &[], run: inspect },
];

const MISSING_FILE: &str = "Missing FILE argument";

/// An existing file is replaced only after the new snapshot has been verified.
fn save(api: &Api, arguments: &Arguments) -> Result<()> {
    let [file] = arguments.exactly(MISSING_FILE)?;
    // If the path is a symlink, its target is replaced, not the link.
    let path = Path::new(file).canonicalize().or_else(|_| std::path::absolute(file))?;
    ensure!(!path.exists() || path.is_file(), "{file} is not a regular file; specify another path");
    let mut snapshot = api.send("GET", "/v1/snapshot", ()).context("Error saving snapshot")?;
    let mut write = || {
        let unverified = AtomicFile::create_unique(&path)?;
        std::io::copy(&mut snapshot, &mut unverified.file()).map(|_| unverified)
    };
    let unverified = write().context("Error writing unverified snapshot file")?;
    let meta = verify(unverified.staging_path()).context("Error verifying snapshot file")?;
    unverified.commit(Durability::Intact).with_context(|| format!("Error writing {file}"))?;
    println!("Saved and verified snapshot to index {}", meta.index);
    Ok(())
}

fn restore(api: &Api, arguments: &Arguments) -> Result<()> {
    let [file] = arguments.exactly(MISSING_FILE)?;
    let snapshot = File::open(file).context("Error opening snapshot file")?;
    api.send("PUT", "/v1/snapshot", snapshot).context("Error restoring snapshot")?;
    println!("Restored snapshot");
    Ok(())
}

fn inspect(_: &Api, arguments: &Arguments) -> Result<()> {
    let [file] = arguments.exactly(MISSING_FILE)?;
    let SnapshotMeta { index, term, bytes, version, taken_at, .. } =
        verify(file.as_ref()).context("Error verifying snapshot")?;
    let millis = taken_at.parse().map_or(0, jiff::Timestamp::as_millisecond);
    let id = format!("{term}-{index}-{millis}");
    for (label, value) in fields!["ID" => id, "Size" => bytes, "Index" => index, "Term" => term, "Version" => version] {
        println!("{label:<13}{value}");
    }
    Ok(())
}

fn verify(file: &Path) -> Result<SnapshotMeta> {
    let opened = File::open(file).context("Error opening snapshot file")?;
    Ok(server::read_snapshot(opened, |_| Ok(()))?)
}

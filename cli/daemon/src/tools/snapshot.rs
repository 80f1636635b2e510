//! `meshctl operator snapshot`: saves, inspects and restores snapshots of the servers' state.

use anyhow::{Context, Result, ensure};
use atomic_file::{AtomicFile, Durability};
use clap::Subcommand;
use cli_base::client::Endpoint;
use cli_base::output::{api_time, columns, print_json};
use cli_base::program::Program;
use cli_base::prompt;
use nomad_api::replies::{RestorePlan, SnapshotRestoreResponse, UnplacedGroup};
use server::SnapshotMeta;
use std::fs::File;
use std::path::{Path, PathBuf};

#[derive(Subcommand)]
pub enum Command {
    /// Save the state to a file that only its owner may read
    Save {
        /// The snapshot file to write
        file: PathBuf,
    },
    /// Verify a snapshot file and show its contents
    Inspect {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// The snapshot file to read
        file: PathBuf,
    },
    /// Restore a snapshot, with its jobs, keys and addresses; servers, nodes and join tokens are kept
    ///
    /// In a terminal, this shows which allocations would stop, start and move, and asks first.
    Restore {
        /// The snapshot file to read
        file: PathBuf,
        /// Restore even if the snapshot's variables are sealed with another cluster's key, and so are lost
        #[arg(long)]
        force: bool,
        /// Show which allocations would stop, start and move, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Save { file } => save(endpoint, &file)?,
        Command::Inspect { json: true, file } => print_json(&serde_json::to_value(inspect(&file)?)?),
        Command::Inspect { json: false, file } => println!("{}", describe(&inspect(&file)?)),
        Command::Restore { file, force, dry_run: true } => {
            inspect(&file)?;
            println!("{}", describe_plan(&plan_restore(endpoint, &file, force)?));
        }
        Command::Restore { file, force, dry_run: false } => restore(endpoint, &file, force)?,
    }
    Ok(())
}

fn restore(endpoint: &Endpoint, file: &Path, force: bool) -> Result<()> {
    let taken_at = api_time(Some(&inspect(file)?.taken_at));
    // Nomad's command never asks.
    if prompt::is_interactive() && !prompt::assumes_yes() && Program::current() == Program::Meshctl {
        match plan_restore(endpoint, file, force) {
            Ok(plan) => println!("{}\n", describe_plan(&plan)),
            Err(error) => eprintln!("Warning: failed to preview the restore: {error:#}"),
        }
        let question = format!("Replace all jobs, keys, variables and ACLs with those of {taken_at}?");
        ensure!(prompt::confirm(&question)?, "canceled; nothing was restored");
    }
    let reply: SnapshotRestoreResponse = endpoint.put_file(&format!("/v1/operator/snapshot?force={force}"), file)?;
    println!("Restored the state of {taken_at} at index {}", reply.index);
    Ok(())
}

fn plan_restore(endpoint: &Endpoint, file: &Path, force: bool) -> Result<RestorePlan> {
    endpoint.put_file(&format!("/v1/mesh/snapshot/plan?force={force}"), file)
}

fn describe_plan(plan: &RestorePlan) -> String {
    let mut rows = vec![["Action", "Namespace", "Allocation", "From", "To"].map(str::to_owned).to_vec()];
    for change in &plan.changes {
        let [from, to] = [&change.from_node, &change.to_node].map(|node| node.as_deref().unwrap_or("-"));
        rows.push([&change.action, &change.namespace, &change.name, from, to].map(str::to_owned).to_vec());
    }
    let mut text =
        if plan.changes.is_empty() { "No allocation would stop, start or move.".to_owned() } else { columns(&rows) };
    for UnplacedGroup { namespace, job, group, count } in &plan.unplaced {
        text += &format!("\nNo node has room at first for {count} of {job}.{group} in namespace {namespace}.");
    }
    text
}

/// Saves a snapshot. An existing file is replaced only after the new snapshot has been checked.
fn save(endpoint: &Endpoint, file: &Path) -> Result<()> {
    // If the path is a symlink, its target is replaced, not the link.
    let file = &file.canonicalize().unwrap_or_else(|_| file.to_owned());
    ensure!(!file.exists() || file.is_file(), "{} is not a regular file; specify another path", file.display());
    let mut body = endpoint.open("/v1/operator/snapshot")?;
    let failure = || format!("failed to write {}", file.display());
    // With a fixed staging name, interrupted downloads do not pile up.
    let unverified = AtomicFile::create(file, atomic_file::PRIVATE).with_context(failure)?;
    std::io::copy(&mut body, &mut unverified.file()).with_context(failure)?;
    let meta = inspect(unverified.staging_path())?;
    unverified.commit(Durability::Intact).with_context(failure)?;
    println!("Saved the state at index {} to {}", meta.index, file.display());
    Ok(())
}

/// Reads a snapshot to its end, which verifies that it is complete.
fn inspect(file: &Path) -> Result<SnapshotMeta> {
    let opened = File::open(file).with_context(|| format!("failed to read {}", file.display()))?;
    server::read_snapshot(opened, |_| Ok(())).with_context(|| file.display().to_string())
}

fn describe(meta: &SnapshotMeta) -> String {
    let mut rows = vec![
        vec!["Created".to_owned(), api_time(Some(&meta.taken_at))],
        vec!["Index".to_owned(), meta.index.to_string()],
        vec!["Term".to_owned(), meta.term.to_string()],
        vec!["Version".to_owned(), meta.version.clone()],
        vec!["Feature level".to_owned(), meta.feature_level.to_string()],
        vec!["Cluster CA".to_owned(), meta.cluster.clone()],
        vec!["Bytes".to_owned(), meta.bytes.to_string()],
    ];
    rows.extend(meta.rows.iter().map(|(name, count)| vec![name.clone(), count.to_string()]));
    columns(&rows)
}

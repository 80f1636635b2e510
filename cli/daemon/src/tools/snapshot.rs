//! `meshctl operator snapshot`: saves, inspects and restores snapshots of the servers' state.

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use cli_base::client::Endpoint;
use cli_base::output::{api_time, columns, print_json};
use nomad_api::replies::SnapshotRestoreResponse;
use server::SnapshotMeta;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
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
    /// Restore a snapshot, with its jobs, allocations and addresses; servers, nodes and tokens are kept
    Restore {
        /// The snapshot file to read
        file: PathBuf,
        /// Restore even if the snapshot's variables are sealed with another cluster's key, and so are lost
        #[arg(long)]
        force: bool,
    },
}

pub fn run(endpoint: &Endpoint, command: Command) -> Result<()> {
    match command {
        Command::Save { file } => save(endpoint, &file)?,
        Command::Inspect { json: true, file } => print_json(&serde_json::to_value(inspect(&file)?)?),
        Command::Inspect { json: false, file } => println!("{}", describe(&inspect(&file)?)),
        Command::Restore { file, force } => {
            let meta = inspect(&file)?;
            let reply: SnapshotRestoreResponse =
                endpoint.put_file(&format!("/v1/operator/snapshot?force={force}"), &file)?;
            println!("Restored the state of {} at index {}", api_time(Some(&meta.taken_at)), reply.index);
        }
    }
    Ok(())
}

/// Saves a snapshot. An existing file is replaced only after the new snapshot has been checked.
fn save(endpoint: &Endpoint, file: &Path) -> Result<()> {
    // If the path is a symlink, its target is replaced, not the link.
    let file = &file.canonicalize().unwrap_or_else(|_| file.to_owned());
    ensure!(!file.exists() || file.is_file(), "{} is not a regular file; specify another path", file.display());
    let mut body = endpoint.open("/v1/operator/snapshot")?;
    let temporary = file.with_added_extension("new");
    let written = || {
        let mut out = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        std::io::copy(&mut body, &mut out)?;
        out.sync_all()
    };
    let saved = { written }().with_context(|| format!("failed to write {}", temporary.display())).and_then(|()| {
        let meta = inspect(&temporary)?;
        std::fs::rename(&temporary, file).with_context(|| format!("failed to write {}", file.display()))?;
        Ok(meta)
    });
    let meta = saved.inspect_err(|_| drop(std::fs::remove_file(&temporary)))?;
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

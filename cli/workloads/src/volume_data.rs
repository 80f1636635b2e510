//! `meshctl volume backup`, `backups`, `verify`, `restore`, `move`, `accept` and `claim`.

use crate::volume_status::{self, PATH, claim_table, consistency, describe_backup, describe_move, poll};
use anyhow::{Context, Result, bail, ensure};
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use cli_base::client::{Endpoint, encode, with_query};
use cli_base::output::{Reply, human_bytes, short_id, table, time, timestamp};
use cli_base::prompt;
use cli_base::replacements::RunningAllocs;
use nomad_api::{
    Consistency, VolumeBackup, VolumeBackupRequest, VolumeClaim, VolumeMoveRequest, VolumeMoveStatus, VolumeOperation,
    VolumeOperationStarted, VolumeRestoreRequest, VolumeVerifyRequest,
};
use serde::de::IgnoredAny;
use std::time::{Duration, Instant};

/// The node reads the store before it answers.
pub(crate) const STORE_TIMEOUT: Duration = Duration::from_secs(300);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long to wait for a node that does not answer.
const NODE_PATIENCE: Duration = Duration::from_secs(60);

#[derive(Args)]
pub struct BackupOptions {
    /// The volume's node, if several have a volume of this name
    #[arg(long)]
    node: Option<String>,
    /// End the volume's running backup, verification or restore instead
    #[arg(long)]
    cancel: bool,
    /// Return as soon as the backup has begun
    #[arg(long)]
    detach: bool,
    /// The host volume's name or ID
    volume: String,
}

#[derive(Args)]
pub struct BackupsOptions {
    /// Delete the backup with this ID; asks first in a terminal
    #[arg(long, value_name = "ID", conflicts_with = "json", value_parser = NonEmptyStringValueParser::new())]
    delete: Option<String>,
    /// Only the backups of the volume on the node with this name
    #[arg(long)]
    node: Option<String>,
    /// The backup store [default: that of the volume's `backup` block, or else all]
    #[arg(long)]
    store: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// The host volume's name or ID; by its name, it need not exist any more
    volume: String,
}

#[derive(Args)]
pub struct VerifyOptions {
    /// The volume's node, if several have a volume of this name
    #[arg(long)]
    node: Option<String>,
    /// The backup's ID or a prefix of it [default: the newest]
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    backup: Option<String>,
    /// Read all of the volume's backups
    #[arg(long, conflicts_with = "backup")]
    all: bool,
    /// The backup store [default: that of the volume's `backup` block, or else all]
    #[arg(long)]
    store: Option<String>,
    /// The host volume's name or ID
    volume: String,
}

#[derive(Args)]
pub struct RestoreOptions {
    /// The volume to fill, which is created if it does not exist [default: the same name]
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    to: Option<String>,
    /// The node that has or gets that volume
    #[arg(long)]
    node: Option<String>,
    /// The backup's ID or a prefix of it [default: the newest]
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    backup: Option<String>,
    /// Only consider the backups of the volume on the node with this name
    #[arg(long, value_name = "NODE")]
    from_node: Option<String>,
    /// The backup store [default: that of the volume's `backup` block, or else all]
    #[arg(long)]
    store: Option<String>,
    /// Replace the data of a volume that has some, and restart the allocations that use it
    #[arg(long)]
    force: bool,
    /// Return as soon as the restore has begun
    #[arg(long)]
    detach: bool,
    /// The name or ID of the volume that was backed up; by its name, it need not exist any more
    volume: String,
}

#[derive(Args)]
pub struct MoveOptions {
    /// The new node's name or ID [default: the suitable node with the fewest volumes]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Bytes per second while the volume is in use, such as 50MB; 0 for no limit [default: the volume's own]
    #[arg(long, value_parser = parse_rate)]
    rate: Option<u64>,
    /// Give up the move that is in progress
    #[arg(long, conflicts_with_all = ["to", "rate"])]
    cancel: bool,
    /// Return as soon as the move has begun
    #[arg(long)]
    detach: bool,
    /// The host volume's name or ID
    volume: String,
}

#[derive(Args)]
pub struct AcceptOptions {
    /// The volume's node, if several have a volume of this name
    #[arg(long)]
    node: Option<String>,
    /// The host volume's name or ID
    volume: String,
}

#[derive(Subcommand)]
pub enum ClaimCommand {
    /// List the claims that tie instances to the volumes with their data
    List {
        /// Only the claims of this job
        #[arg(long)]
        job: Option<String>,
        /// Only the claims of this group
        #[arg(long)]
        group: Option<String>,
        /// Only the claims on volumes of this name
        #[arg(long)]
        volume_name: Option<String>,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Release a claim, so that its instance may start on any volume of that name, also an empty one
    Delete {
        /// Do not ask for confirmation
        #[arg(short)]
        y: bool,
        /// The claim's ID or a prefix of it
        id: String,
    },
}

pub fn backup(endpoint: &Endpoint, options: BackupOptions) -> Result<()> {
    let request = VolumeBackupRequest { volume: options.volume, node: options.node.unwrap_or_default() };
    if options.cancel {
        let running: VolumeOperationStarted = endpoint.put("/v1/volumes/cancel", &request)?;
        let kind = &running.operation.kind;
        if !options.detach && wait_for_end(endpoint, &running)?.error.is_empty() {
            bail!("it was too late to cancel: the {kind} is complete");
        }
        println!("==> Canceled the {kind} of volume {}", running.name);
        return Ok(());
    }
    let started: VolumeOperationStarted = endpoint.put("/v1/volumes/backups", &request)?;
    println!("==> Backing up volume {} on node {}", started.name, started.node_name);
    if options.detach {
        return Ok(());
    }
    let done = follow(endpoint, &started)?;
    print_notice(&done);
    let backup = done.backup.context("the node has not said which backup it made")?;
    println!("==> Made backup {}", describe_backup(&backup));
    println!("    Stored {} of new data", human_bytes(backup.stored_bytes));
    if done.paused_for > 0 {
        println!("    Paused the writers for {:.2} s", Duration::from_nanos(done.paused_for).as_secs_f64());
    }
    warn_if_inconsistent(&backup);
    Ok(())
}

pub fn backups(endpoint: &Endpoint, options: &BackupsOptions) -> Result<()> {
    let query = [
        ("volume", Some(options.volume.as_str())),
        ("node", options.node.as_deref()),
        ("store", options.store.as_deref()),
    ];
    if let Some(id) = &options.delete {
        let question = format!("Delete backup {id} of volume {:?}? This cannot be undone.", options.volume);
        ensure!(!prompt::is_interactive() || prompt::confirm(&question)?, "nothing was changed");
        let path = with_query(&format!("/v1/volumes/backup/{}", encode(id)), query);
        println!("==> Deleted backup {}", describe_backup(&endpoint.with_timeout(STORE_TIMEOUT).delete(&path)?));
        return Ok(());
    }
    let reply: Reply<Vec<VolumeBackup>> =
        endpoint.with_timeout(STORE_TIMEOUT).get(&with_query("/v1/volumes/backups", query))?;
    reply.print(options.json, |backups| {
        if backups.is_empty() {
            return format!("No backups of volume {:?}", options.volume);
        }
        let rows = backups.iter().map(|backup| {
            let size = human_bytes(backup.bytes);
            let added = human_bytes(backup.stored_bytes);
            let verified = match backup.verified_at {
                _ if !backup.problem.is_empty() => format!("BROKEN: {}", backup.problem),
                0 => "never".to_owned(),
                at => time(at),
            };
            cells![
                short_id(&backup.id),
                time(backup.time),
                size,
                added,
                consistency(backup),
                backup.node_name,
                short_id(&backup.source_id),
                verified
            ]
        });
        table(["ID", "Time", "Size", "Stored", "Consistent", "Node", "Source", "Verified"], rows)
    })
}

pub fn verify(endpoint: &Endpoint, options: VerifyOptions) -> Result<()> {
    let VerifyOptions { node, backup, all, store, volume } = options;
    let request =
        VolumeVerifyRequest { volume, node: node.unwrap_or_default(), backup: backup.unwrap_or_default(), all };
    let path = with_query("/v1/volumes/verify", [("store", store.as_deref())]);
    let started: VolumeOperationStarted = endpoint.with_timeout(STORE_TIMEOUT).put(&path, &request)?;
    match &started.operation.backup {
        Some(backup) => println!("==> Reading backup {}", describe_backup(backup)),
        None => println!("==> Reading all backups of volume {}", started.name),
    }
    follow(endpoint, &started)?;
    println!("==> All data is intact");
    Ok(())
}

pub fn restore(endpoint: &Endpoint, options: RestoreOptions) -> Result<()> {
    let request = VolumeRestoreRequest {
        volume: options.volume,
        from_node: options.from_node.unwrap_or_default(),
        store: options.store.unwrap_or_default(),
        backup: options.backup.unwrap_or_default(),
        to: options.to.unwrap_or_default(),
        node: options.node.unwrap_or_default(),
        force: options.force,
    };
    let started: VolumeOperationStarted = endpoint.with_timeout(STORE_TIMEOUT).put("/v1/volumes/restore", &request)?;
    if let Some(backup) = &started.operation.backup {
        println!("==> Restoring backup {}", describe_backup(backup));
        warn_if_inconsistent(backup);
    }
    print_notice(&started.operation);
    if options.detach {
        return Ok(());
    }
    let running = RunningAllocs::on(endpoint, &started.node_id);
    follow(endpoint, &started)?;
    running.await_replacements(endpoint);
    println!("==> Restored volume {} on node {}", started.name, started.node_name);
    let condition =
        volume_status::fetch(endpoint, Some(&started.name), Some(&started.node_id)).pop().and_then(|one| one.condition);
    if let Some(kept) = condition.unwrap_or_default().replaced.last().filter(|_| options.force) {
        println!("    The replaced data stays in {} until {}", kept.host_path, time(kept.remove_at));
    }

    let query = [("volume_name", Some(started.name.as_str()))];
    let claims: Vec<VolumeClaim> = endpoint.get(&with_query("/v1/volumes/claims", query))?;
    for claim in claims.iter().filter(|claim| claim.node_id != started.node_id) {
        println!(
            "    Job {} is tied to the volume of this name on {}. To let it use this one, run `meshctl volume claim delete {}`",
            claim.job_id,
            claim.node_name,
            short_id(&claim.id)
        );
    }
    Ok(())
}

pub fn move_volume(endpoint: &Endpoint, options: MoveOptions) -> Result<()> {
    let volume = volume_status::find_dynamic(endpoint, &options.volume)?;
    let endpoint = &endpoint.with_namespace(&volume.namespace);
    let path = format!("/v1/volume/host/{}/move", volume.id);
    let running = RunningAllocs::on(endpoint, &volume.node_id);
    if options.cancel {
        endpoint.delete::<IgnoredAny>(&path)?;
        println!("==> Canceling the move of volume {}", volume.name);
    } else {
        let request = VolumeMoveRequest { node: options.to.unwrap_or_default(), rate: options.rate };
        let started: VolumeMoveStatus = endpoint.put(&path, &request)?;
        println!("==> Moving volume {} from {} to {}", volume.name, volume.node_name, started.to_node_name);
    }
    if options.detach {
        return Ok(());
    }

    let ended = follow_move(endpoint, &volume.id)?;
    match (ended.node_id == volume.node_id, options.cancel) {
        (true, true) => println!("==> Volume {} stays on node {}", ended.name, ended.node_name),
        (true, false) => {
            bail!("the move failed, and the volume stays on node {}: {}", ended.node_name, ended.move_failure)
        }
        (false, true) => bail!("it was too late to cancel: the volume is on node {}", ended.node_name),
        (false, false) => println!("==> Volume {} is on node {}", ended.name, ended.node_name),
    }
    if let Some(copy) = ended.old_copies.last().filter(|_| !options.cancel) {
        println!("    The old copy stays in {} on {} until {}", copy.host_path, copy.node_name, time(copy.remove_at));
    }
    running.await_replacements(endpoint);
    Ok(())
}

/// Returns the volume once it has no move.
pub(crate) fn follow_move(endpoint: &Endpoint, id: &str) -> Result<nomad_api::VolumeStatus> {
    let mut shown = (None, Instant::now());
    poll(endpoint, &with_query(PATH, [("volume", Some(id))]), |mut volumes| {
        let now = volumes.pop().context("the volume was deleted")?;
        let Some(text) = describe_move(&now) else { return Ok(Some(now)) };
        if shown.0 != now.current_move || shown.1.elapsed() > PROGRESS_INTERVAL {
            println!("    {}: {text}", timestamp());
            shown = (now.current_move, Instant::now());
        }
        Ok(None)
    })
}

pub fn accept(endpoint: &Endpoint, options: AcceptOptions) -> Result<()> {
    let question = "Jobs then start on what the directory has now, and its backups expire the older ones. Accept it?";
    if prompt::is_interactive() && !prompt::confirm(question)? {
        bail!("nothing was changed");
    }
    let request = VolumeBackupRequest { volume: options.volume, node: options.node.unwrap_or_default() };
    let accepted: VolumeOperationStarted = endpoint.put("/v1/volumes/accept", &request)?;
    println!("Accepted the directory of volume {} on node {}", accepted.name, accepted.node_name);
    Ok(())
}

pub fn claim(endpoint: &Endpoint, command: ClaimCommand) -> Result<()> {
    match command {
        ClaimCommand::List { job, group, volume_name, json } => {
            let query =
                [("job_id", job.as_deref()), ("task_group", group.as_deref()), ("volume_name", volume_name.as_deref())];
            let reply: Reply<Vec<VolumeClaim>> = endpoint.get(&with_query("/v1/volumes/claims", query))?;
            reply.print(
                json,
                |claims| if claims.is_empty() { "No volume claims".to_owned() } else { claim_table(&claims) },
            )
        }
        ClaimCommand::Delete { y, id } => {
            let question =
                "The instance may then start on another volume of that name, without its data. Release the claim?";
            if !y && prompt::is_interactive() && !prompt::confirm(question)? {
                bail!("the claim was not released");
            }
            endpoint.delete::<IgnoredAny>(&format!("/v1/volumes/claim/{}", encode(&id)))?;
            println!("Released volume claim {id}");
            Ok(())
        }
    }
}

/// Waits for the end of a backup or restore, and fails if that has.
fn follow(endpoint: &Endpoint, started: &VolumeOperationStarted) -> Result<VolumeOperation> {
    let done = wait_for_end(endpoint, started)?;
    if !done.error.is_empty() {
        bail!("the {} failed: {}", done.kind, done.error);
    }
    Ok(done)
}

fn print_notice(operation: &VolumeOperation) {
    if !operation.notice.is_empty() {
        eprintln!("Warning: {}", operation.notice);
    }
}

fn wait_for_end(endpoint: &Endpoint, started: &VolumeOperationStarted) -> Result<VolumeOperation> {
    let VolumeOperationStarted { name, node_id, node_name, operation } = started;
    let kind = &operation.kind;
    let mut shown_at = Instant::now();
    let mut seen_at = Instant::now();
    poll(
        endpoint,
        &with_query(PATH, [("volume", Some(name.as_str())), ("node_id", Some(node_id.as_str()))]),
        |volumes| {
            let Some(condition) = volumes.into_iter().find_map(|volume| volume.condition) else {
                if seen_at.elapsed() > NODE_PATIENCE {
                    bail!(
                        "lost track of the {kind}: node {node_name} does not answer; see `meshctl volume status {name}`"
                    );
                }
                return Ok(None);
            };
            seen_at = Instant::now();
            let now = condition.operations.into_iter().find(|other| other.id == operation.id);
            let now = now.with_context(|| {
                format!("the {kind} was interrupted by a restart of the agent on {node_name}; repeat it")
            })?;
            if !now.is_done && shown_at.elapsed() > PROGRESS_INTERVAL {
                println!("    {}: at {}", timestamp(), human_bytes(now.bytes));
                shown_at = Instant::now();
            }
            Ok(now.is_done.then_some(now))
        },
    )
}

pub(crate) fn warn_if_inconsistent(backup: &VolumeBackup) {
    if backup.consistency == Consistency::None {
        eprintln!(
            "Warning: tasks were writing while this backup was made, so a database may not open it. Remove `pause = false` \
             from the volume's `backup` block, if it has that."
        );
    }
}

fn parse_rate(text: &str) -> Result<u64, &'static str> {
    jobspec::parse_size(text.strip_suffix("/s").unwrap_or(text)).ok_or("expected bytes per second, such as 50MB")
}

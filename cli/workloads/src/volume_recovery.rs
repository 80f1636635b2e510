//! `meshctl volume recover`: shows what a recovery would lose, asks, and follows it until the services are healthy.

use crate::job::outcome;
use crate::job::stability::Proof;
use crate::volume_data::{STORE_TIMEOUT, follow_move, warn_if_inconsistent};
use crate::volume_status::{describe_backup, find_dynamic};
use anyhow::{Context, Result, ensure};
use clap::Args;
use cli_base::client::{Endpoint, with_query};
use cli_base::output::{ago, now};
use cli_base::prompt;
use nomad_api::{RecoveredVolume, VolumeRecoverRequest, VolumeRecovery};
use std::time::Duration;

#[derive(Args)]
pub struct Options {
    /// The new node's name or ID [default: one that suits the volume and its jobs]
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// The backup's ID or a prefix of it; may be repeated for the other volumes of its tasks [default: the newest good one]
    #[arg(long, value_name = "ID")]
    backup: Vec<String>,
    /// Take a backup of this other volume, such as the one that gets a database's base backups
    #[arg(long, value_name = "VOLUME")]
    from: Option<String>,
    /// The backup store [default: that of the volume's `backup` block, or else all]
    #[arg(long)]
    store: Option<String>,
    /// Give up the data of this volume of its tasks, such as a cache without a backup; may be repeated
    #[arg(long, value_name = "VOLUME")]
    empty: Vec<String>,
    /// Return as soon as the recovery has begun
    #[arg(long)]
    detach: bool,
    /// How long to wait for the services once the data is back
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait_timeout: u32,
    /// The host volume's name or ID
    volume: String,
}

pub fn run(endpoint: &Endpoint, options: Options) -> Result<()> {
    let volume = find_dynamic(endpoint, &options.volume)?;
    let endpoint = &endpoint.with_namespace(&volume.namespace);
    let empty = (!options.empty.is_empty()).then(|| options.empty.join(","));
    let query = [("store", options.store.as_deref()), ("empty", empty.as_deref())];
    let path = with_query(&format!("/v1/volume/host/{}/recover", volume.id), query);
    let request = VolumeRecoverRequest {
        node: options.to.unwrap_or_default(),
        backups: options.backup,
        from: options.from.unwrap_or_default(),
        dry_run: true,
    };
    let plan: VolumeRecovery = endpoint.with_timeout(STORE_TIMEOUT).put(&path, &request)?;
    if plan.volumes.is_empty() {
        println!("==> The recovery of volume {} on node {} has begun earlier", volume.name, plan.node_name);
    } else {
        confirm(&plan, &volume.node_name)?;
        let backups = plan.volumes.iter().map(|one| one.backup.id.clone()).filter(|id| !id.is_empty()).collect();
        let confirmed = VolumeRecoverRequest { node: plan.node_name.clone(), backups, dry_run: false, ..request };
        endpoint.with_timeout(STORE_TIMEOUT).put::<VolumeRecovery>(&path, &confirmed)?;
    }
    if options.detach {
        return Ok(());
    }

    let ended = follow_move(endpoint, &volume.id)?;
    ensure!(
        ended.move_failure.is_empty(),
        "the recovery failed, and the volume stays on node {}: {}",
        ended.node_name,
        ended.move_failure
    );
    println!("==> Volume {} is on node {}", ended.name, ended.node_name);
    for job in &plan.jobs {
        let timeout = Duration::from_secs(options.wait_timeout.into());
        outcome::await_placement(endpoint, job);
        let is_healthy = outcome::await_success(endpoint, job, Proof::Required, timeout)
            .context("the volume is recovered, but its job cannot be read")?;
        ensure!(is_healthy, "the volume is recovered, but job {job} is not healthy; see `meshctl job status {job}`");
        println!("==> Job {job} is healthy");
    }
    Ok(())
}

fn confirm(plan: &VolumeRecovery, lost_node: &str) -> Result<()> {
    for RecoveredVolume { name, backup, skipped } in &plan.volumes {
        if backup.id.is_empty() {
            println!("==> Volume {name} goes on EMPTY, on node {}", plan.node_name);
            continue;
        }
        println!(
            "==> Volume {name} goes on from a backup made {}, on node {}",
            ago(backup.time, now()),
            plan.node_name
        );
        println!("    {}", describe_backup(backup));
        if *skipped > 0 {
            eprintln!(
                "Warning: backups that may be newer are passed over, as broken, torn or of another moment than the other volumes': {skipped}"
            );
        }
        warn_if_inconsistent(backup);
    }
    println!("    What was written since is only on node {lost_node}, whose copy will never be used again.");
    let is_confirmed = prompt::assumes_yes() || (prompt::is_interactive() && prompt::confirm("Recover?")?);
    ensure!(is_confirmed, "nothing was changed; -yes recovers without asking");
    Ok(())
}

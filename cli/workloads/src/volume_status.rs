//! What `meshctl volume status` says about a host volume's node, use, claims, backups and moves.

use anyhow::{Result, bail};
use cli_base::client::{Endpoint, is_transient, with_query};
use cli_base::output::{human_bytes, short_id, table, time};
use cli_base::program::Program;
use nomad_api::{Consistency, VolumeBackup, VolumeBackupState, VolumeClaim, VolumeCondition, VolumeStatus};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub const PATH: &str = "/v1/volumes/status";

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// An operation goes on without the servers, so an election or a restart of the agent does not end the wait.
const PATIENCE: Duration = Duration::from_secs(60);

/// Empty if the server is too old to know, and under the name `nomad`, whose output stays that of Nomad.
pub fn fetch(endpoint: &Endpoint, volume: Option<&str>, node: Option<&str>) -> Vec<VolumeStatus> {
    if Program::current() == Program::Nomad {
        return Vec::new();
    }
    endpoint.get(&with_query(PATH, [("volume", volume), ("node_id", node)])).unwrap_or_default()
}

/// The only volume that has this name or ID, among the dynamic ones.
pub fn find_dynamic(endpoint: &Endpoint, text: &str) -> Result<VolumeStatus> {
    let mut found: Vec<VolumeStatus> =
        endpoint.get(&with_query(PATH, [("volume", Some(text)), ("ask_nodes", Some("false"))]))?;
    let has_static = found.iter().any(|volume| volume.id.is_empty());
    found.retain(|volume| !volume.id.is_empty());
    match found.len() {
        0 if has_static => {
            bail!("{text:?} is a static host volume, which stays on its node; back it up, and restore it elsewhere")
        }
        0 => bail!("no host volume {text:?} found; see `meshctl volume status -type host`"),
        1 => Ok(found.remove(0)),
        _ => bail!("several volumes are named {text:?}; use an ID:\n{}", overview(&found)),
    }
}

/// Asks for a volume until `check` has a result. That gets the volumes which `path` lists.
pub fn poll<T>(
    endpoint: &Endpoint,
    path: &str,
    mut check: impl FnMut(Vec<VolumeStatus>) -> Result<Option<T>>,
) -> Result<T> {
    let mut answered_at = Instant::now();
    loop {
        match endpoint.get(path) {
            Ok(volumes) => {
                answered_at = Instant::now();
                if let Some(result) = check(volumes)? {
                    return Ok(result);
                }
            }
            Err(error) if is_transient(&error) && answered_at.elapsed() < PATIENCE => {}
            Err(error) => {
                return Err(error.context("lost track of the operation, which may go on; see `meshctl volume status`"));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The cells of the columns Node, Used and Free.
pub fn cells(volume: Option<&VolumeStatus>) -> [String; 3] {
    let condition = volume.and_then(|volume| volume.condition.as_ref());
    let free = condition.and_then(|condition| {
        Some(human_bytes(condition.free_bytes?) + if condition.is_full { " (full)" } else { "" })
    });
    let used = condition.and_then(|condition| condition.used_bytes).map(human_bytes);
    [volume.map(|volume| volume.node_name.clone()), used, free].map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

pub fn overview(volumes: &[VolumeStatus]) -> String {
    let rows = volumes.iter().map(|volume| {
        let [node, used, free] = cells(Some(volume));
        let id = if volume.id.is_empty() { "static".to_owned() } else { short_id(&volume.id) };
        cells![id, volume.name, volume.state, node, used, free, volume.host_path]
    });
    table(["ID", "Name", "State", "Node", "Used", "Free", "Host Path"], rows)
}

/// The lines for one volume's summary.
pub fn fields(volume: &VolumeStatus) -> Vec<(&'static str, String)> {
    let [node, used, free] = cells(Some(volume));
    let mut lines = vec![("Node", node)];
    match &volume.condition {
        Some(condition) => {
            lines.push((
                "Used",
                condition.used_bytes.map_or(used.clone(), |_| format!("{used} at {}", time(condition.measured_at))),
            ));
            let of_total = |_| format!("{free} of {}", human_bytes(condition.total_bytes));
            lines.push(("Free", condition.free_bytes.map_or(free.clone(), of_total)));
            lines.extend(backup_fields(&condition.backups));
            lines.extend(activity(condition));
        }
        None => lines.push((
            "Used",
            format!(
                "unknown: {}",
                Some(volume.node_error.as_str())
                    .filter(|error| !error.is_empty())
                    .unwrap_or("the node does not have the volume")
            ),
        )),
    }
    lines.extend(describe_move(volume).map(|text| ("Move", text)));
    lines.push(("Move Failed", volume.move_failure.clone()));
    for copy in &volume.old_copies {
        let until = match copy.remove_at {
            _ if copy.is_kept => "the volume is deleted".to_owned(),
            0 => "the move is complete".to_owned(),
            at => time(at),
        };
        lines.push(("Old Copy", format!("{} on {}, kept until {until}", copy.host_path, copy.node_name)));
    }
    lines.push(("Drain", volume.drain_wait.clone()));
    lines.retain(|(_, value)| !value.is_empty());
    lines
}

pub fn describe_move(volume: &VolumeStatus) -> Option<String> {
    let current = volume.current_move.as_ref()?;
    let sent = volume.condition.as_ref().map_or(0, |condition| condition.moved_bytes);
    let mut operations = volume.condition.iter().flat_map(|condition| &condition.operations);
    let is_backing_up = operations.any(|operation| operation.kind == "backup" && !operation.is_done);
    let step = match current.stage.as_str() {
        "recovering" => "downloading its backup".to_owned(),
        _ if !current.cancel_reason.is_empty() => {
            format!("canceling ({}); waiting for {} to confirm", current.cancel_reason, volume.node_name)
        }
        "copying" if is_backing_up && sent == 0 => {
            format!("waiting for its backup, which `meshctl volume backup -cancel {}` ends", volume.name)
        }
        "copying" => format!("copying while in use, {} sent", human_bytes(sent)),
        "stopping" => "stopping its allocations, and copying the rest".to_owned(),
        _ => "handing over".to_owned(),
    };
    Some(format!("to {}: {step}", current.to_node_name))
}

pub fn consistency(backup: &VolumeBackup) -> &'static str {
    match backup.consistency {
        Consistency::Paused => "yes (writers paused)",
        Consistency::Commands => "yes (commands run)",
        Consistency::Unused => "yes (no writer)",
        Consistency::None => "NO (copied while in use)",
    }
}

pub fn describe_backup(backup: &VolumeBackup) -> String {
    let problem = if backup.problem.is_empty() { String::new() } else { format!(", BROKEN: {}", backup.problem) };
    format!(
        "{} of {}, {}, consistent: {}{problem}",
        short_id(&backup.id),
        time(backup.time),
        human_bytes(backup.bytes),
        consistency(backup)
    )
}

pub fn claim_table(claims: &[VolumeClaim]) -> String {
    let rows = claims.iter().map(|claim| {
        cells![
            short_id(&claim.id),
            claim.namespace,
            claim.job_id,
            claim.task_group_name,
            claim.slot,
            claim.volume_name,
            claim.node_name,
            if claim.backup_schedule.is_empty() { "NO BACKUP" } else { &claim.backup_schedule }
        ]
    });
    table(["ID", "Namespace", "Job ID", "Task Group", "Index", "Volume Name", "Node", "Backup Schedule"], rows)
}

/// What is wrong with the backups of the claimed volumes, a line for each problem.
pub fn backup_problems(endpoint: &Endpoint, claims: &[VolumeClaim]) -> Vec<String> {
    let names: BTreeSet<&str> = claims.iter().map(|claim| claim.volume_name.as_str()).collect();
    // One request asks all nodes at once, so those that are away delay it only once.
    let only_name = names.first().copied().filter(|_| names.len() == 1);
    let first_node = claims.first().map(|claim| claim.node_id.as_str());
    let only_node = first_node.filter(|node| claims.iter().all(|claim| claim.node_id == *node));

    let mut problems = Vec::new();
    for volume in fetch(endpoint, only_name, only_node) {
        let is_claimed = claims.iter().any(|claim| claim.node_id == volume.node_id && claim.volume_name == volume.name);
        let Some(condition) = volume.condition.as_ref().filter(|_| is_claimed) else { continue };
        let state = &condition.backups;
        let subject = format!("Backup of volume {} on {}", volume.name, volume.node_name);
        if !state.failure.is_empty() {
            problems.push(format!("{subject} FAILED at {}: {}", time(state.failed_at), state.failure));
        } else if state.is_overdue {
            problems.push(format!("{subject} is OVERDUE"));
        } else if state.last.as_ref().is_some_and(|last| !last.problem.is_empty()) {
            problems.push(format!("{subject} is BROKEN; see `meshctl volume backups {}`", volume.name));
        }
    }
    problems
}

fn backup_fields(state: &VolumeBackupState) -> Vec<(&'static str, String)> {
    let mut lines = vec![("Last Backup", state.last.as_ref().map_or_else(|| "none".to_owned(), describe_backup))];
    if !state.failure.is_empty() {
        lines.push(("Backup Failed", format!("at {}: {}", time(state.failed_at), state.failure)));
    }
    if state.broken > 0 {
        lines.push(("Broken Backups", format!("{}; see `meshctl volume backups`", state.broken)));
    }
    if state.next_at != 0 {
        let overdue = if state.is_overdue { ", OVERDUE" } else { "" };
        lines.push(("Next Backup", format!("{} ({}){overdue}", time(state.next_at), state.schedule)));
    }
    lines
}

fn activity(condition: &VolumeCondition) -> Vec<(&'static str, String)> {
    let mut lines = vec![("Held", condition.hold.clone())];
    for kept in &condition.replaced {
        lines.push(("Replaced Data", format!("{}, kept until {}", kept.host_path, time(kept.remove_at))));
    }
    match condition.operations.last() {
        Some(last) if !last.is_done => {
            lines.push(("Running", format!("{}, at {}", last.kind, human_bytes(last.bytes))))
        }
        Some(last) if last.kind == "restore" => lines.push(("Restore Failed", last.error.clone())),
        _ => {}
    }
    lines
}

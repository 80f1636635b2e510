//! Plans and begins the recovery of a volume whose node is lost. The leader carries it out, like a move.

use super::backups::{current, listing};
use super::moves::find_movable;
use super::status::{call, find_node, node_name};
use api_core::request::AppState;
use api_core::request::body::RequestBody;
use api_core::request::params::QueryOptions;
use api_core::response::{ApiResult, HttpError, json_response};
use axum::extract::{Path, State};
use cluster_state::{BackupRef, Command, MoveMember, MoveStep, OldCopy};
use http_util::read_body;
use nomad_api::volume_calls::{ListedBackup, VolumeCall};
use nomad_api::{Consistency, RecoveredVolume, VolumeBackup, VolumeRecoverRequest, VolumeRecovery};
use serde::de::IgnoredAny;
use server::volume_moves::{check_target, choose_target};
use std::collections::BTreeSet;
use std::time::Duration;

const ASK_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn begin(
    State(state): AppState,
    Path(id): Path<String>,
    options: QueryOptions,
    body: RequestBody,
) -> ApiResult {
    let request: VolumeRecoverRequest = read_body(&body)?;
    let catalog = current(&state, &options).await?;
    let volume = find_movable(&catalog, &options, &id)?;
    let refuse =
        |reason: String| HttpError::bad_request(format!("cannot recover volume {:?}: {reason}", volume.spec.name));
    let together = catalog.volumes_used_with(volume);
    let jobs = together.iter().flat_map(|member| catalog.dependents_of(member)).map(|(job, ..)| job);
    let jobs: BTreeSet<String> = jobs.filter(|job| !job.kind.is_batch()).map(|job| job.id.name().to_owned()).collect();
    let mut plan = VolumeRecovery { jobs: jobs.into_iter().collect(), ..VolumeRecovery::default() };

    // A request that is repeated finds the recovery in progress, or done.
    let holder = volume.incoming_node().unwrap_or(volume.node_id);
    let is_other_target = !request.node.is_empty() && find_node(&catalog, &request.node)?.id != holder;
    let is_present = volume.recovery().is_none() && !catalog.is_volume_lost(volume);
    if is_present {
        let node = node_name(&catalog, volume.node_id);
        // A node that has just died still counts as ready.
        if let Err(error) = call::<IgnoredAny>(&state, volume.node_id, &VolumeCall::Conditions, ASK_TIMEOUT).await {
            return Err(refuse(format!(
                "its node does not answer, but may still run it ({}); start that agent, or switch the machine off and try again",
                error.text()
            )));
        }
        let was_recovered = volume.relocation.old_copies.last().is_some_and(|copy| copy.remove_at == OldCopy::KEPT);
        let names_data = !request.backups.is_empty() || !request.from.is_empty() || options.get("empty").is_some();
        if !was_recovered || is_other_target || names_data {
            return Err(refuse(format!(
                "node {node:?} still has it; to go back to a backup, use `meshctl volume restore -force`"
            )));
        }
    }
    if is_present || volume.recovery().is_some() {
        plan.node_name = node_name(&catalog, holder);
        let is_in_use = |id: &String| {
            together.iter().filter_map(|member| member.recovery()).any(|backup| backup.id.starts_with(id))
        };
        if is_other_target || !request.backups.iter().all(is_in_use) {
            return Err(refuse(format!(
                "it is being recovered on node {:?}; end that with `meshctl volume move -cancel`",
                plan.node_name
            )));
        }
        return Ok(json_response(&state, &options, catalog.index(), &plan));
    }

    if let Some(kept) = together.iter().find(|member| !catalog.is_volume_lost(member)) {
        return Err(refuse(format!(
            "its tasks also use {:?}, which that node still has; stop the job, create the directory {} again, and use \
             `meshctl volume restore`",
            kept.spec.name, volume.spec.path
        )));
    }

    let to = if request.node.is_empty() {
        choose_target(&catalog, volume).map_err(|reason| refuse(format!("{reason}; -to names a node")))?
    } else {
        find_node(&catalog, &request.node)?.id
    };
    check_target(&catalog, volume, to).map_err(refuse)?;
    plan.node_name = node_name(&catalog, to);

    let empty: Vec<&str> = options.get("empty").into_iter().flat_map(|names| names.split(',')).collect();
    if let Some(unknown) = empty.iter().find(|name| !together.iter().any(|member| member.spec.name == **name)) {
        return Err(refuse(format!("-empty names {unknown:?}, which is not among the volumes of its tasks")));
    }

    let mut members = Vec::new();
    let mut listings = Vec::new();
    for member in together {
        let name = &member.spec.name;
        if empty.contains(&name.as_str()) {
            let none = BackupRef { store: String::new(), repository: String::new(), id: String::new() };
            members.push(MoveMember { id: member.id, backup: Some(none) });
            plan.volumes.push(RecoveredVolume { name: name.clone(), backup: VolumeBackup::default(), skipped: 0 });
            continue;
        }
        let source = if member.id == volume.id && !request.from.is_empty() {
            request.from.clone()
        } else {
            member.id.to_string()
        };
        // The other volumes keep the stores that they name.
        let store = options.get("store").filter(|_| member.id == volume.id || member.spec.backup.is_none());
        let listing = listing(&state, &catalog, &options, &source, "", store.unwrap_or_default()).await?;
        // A name may have belonged to several volumes.
        if request.backups.is_empty() && !listing.backups.is_empty() {
            listing.newest(None)?;
        }
        listings.push((member, listing.backups));
    }

    let moment = common_moment(listings.iter().map(|(_, listed)| listed.as_slice()), &request.backups);
    for (member, listed) in &listings {
        let name = &member.spec.name;
        let chosen = choose(name, listed, &request.backups, moment).ok_or_else(|| {
            let other = if member.id == volume.id { "take another volume's with -from, " } else { "" };
            refuse(format!(
                "{name:?} has no good backup; see `meshctl volume backups {name}`, {other}or give up its data with `-empty {name}`"
            ))
        })?;
        let VolumeBackup { store, repository, id, .. } = chosen.backup.clone();
        members.push(MoveMember { id: member.id, backup: Some(BackupRef { store, repository, id }) });
        plan.volumes.push(chosen);
    }
    if let Some(unknown) = request
        .backups
        .iter()
        .find(|id| id.is_empty() || !plan.volumes.iter().any(|one| one.backup.id.starts_with(*id)))
    {
        return Err(refuse(format!("it has no good backup {unknown:?}; see `meshctl volume backups`")));
    }

    let mut index = catalog.index();
    if !request.dry_run {
        let step = MoveStep::BeginTogether { to, rate: 0, is_for_drain: false, members };
        index = state.propose(Command::MoveVolume { id: volume.id, step, evals: Vec::new() }).await?.index;
    }
    Ok(json_response(&state, &options, index, &plan))
}

/// The good backup that is named, or else that of `moment`, or else the newest consistent one. A torn one comes last, unless
/// its volume has asked for such.
fn choose(name: &str, listed: &[ListedBackup], named: &[String], moment: Option<u64>) -> Option<RecoveredVolume> {
    let good = || listed.iter().rev().filter(|one| one.backup.problem.is_empty());
    let is_wanted = |one: &&ListedBackup| {
        let policy = one.volume.as_ref().and_then(|volume| volume.backup.as_ref());
        one.backup.consistency != Consistency::None || policy.is_some_and(|policy| policy.never_pause)
    };
    let chosen = good()
        .find(|one| named.iter().any(|id| one.backup.id.starts_with(id)))
        .or_else(|| good().find(|one| Some(one.backup.time) == moment))
        .or_else(|| good().find(is_wanted))
        .or_else(|| good().next())?;
    let backup = chosen.backup.clone();
    let skipped =
        listed.iter().filter(|other| other.backup.time == 0 || other.backup.time > backup.time).count() as u64;
    Some(RecoveredVolume { name: name.to_owned(), backup, skipped })
}

/// The time of the oldest of the volumes' preferred backups, if all of them were backed up in that pause.
fn common_moment<'a>(listings: impl Iterator<Item = &'a [ListedBackup]> + Clone, named: &[String]) -> Option<u64> {
    let preferred: Vec<VolumeBackup> =
        listings.clone().map(|listed| Some(choose("", listed, named, None)?.backup)).collect::<Option<_>>()?;
    let is_everywhere = |time: u64| {
        listings.clone().all(|listed| listed.iter().any(|one| one.backup.time == time && one.backup.problem.is_empty()))
    };
    let of_named = preferred.iter().find(|backup| named.iter().any(|id| backup.id.starts_with(id)));
    let oldest = of_named.or(preferred.iter().min_by_key(|backup| backup.time))?;
    Some(oldest.time).filter(|time| oldest.consistency == Consistency::Paused && is_everywhere(*time))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(backups: &[(u64, Consistency, &str)]) -> Vec<ListedBackup> {
        let one = |&(time, consistency, problem): &(u64, Consistency, &str)| ListedBackup {
            backup: VolumeBackup { time, consistency, problem: problem.to_owned(), ..VolumeBackup::default() },
            volume: None,
        };
        backups.iter().map(one).collect()
    }

    #[test]
    fn a_recovery_prefers_one_moment_to_the_newest_backups() {
        use Consistency::{None as Torn, Paused};
        let time = |listed: &[ListedBackup], moment| choose("db", listed, &[], moment).map(|one| one.backup.time);
        assert_eq!(time(&listed(&[(1, Paused, ""), (2, Torn, "")]), None), Some(1));
        assert_eq!(time(&listed(&[(1, Torn, ""), (2, Torn, "")]), None), Some(2));

        let data = listed(&[(1, Paused, ""), (2, Paused, "")]);
        let log = listed(&[(1, Paused, ""), (2, Paused, "damaged")]);
        let moment = common_moment([data.as_slice(), log.as_slice()].into_iter(), &[]);
        assert_eq!([time(&data, moment), time(&log, moment)], [Some(1), Some(1)]);
    }
}

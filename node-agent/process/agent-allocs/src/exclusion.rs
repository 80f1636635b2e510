//! Which allocations must not run on one node at the same time. These are pure functions.
//!
//! The scheduler avoids such pairs, but it knows only the servers' state, which may be older than the node's: after a
//! restore, for example. So the node decides by what really runs.

use cluster_state::scheduling::claims::{Claims, claims_of};
use cluster_state::scheduling::inventory::InventoryUsage;
use model::job::data::IMAGE_VOLUMES;
use model::{Allocation, DesiredStatus, Task};
use std::fmt;

/// Why two allocations exclude each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Conflict {
    /// They use this volume, and its access mode does not allow both, or one is the successor of the other.
    Volume(String),
    /// They are the same instance of a batch job.
    BatchInstance,
}

/// Whether the allocation can conflict with any other.
pub fn is_exclusive(alloc: &Allocation) -> bool {
    alloc.job.kind.is_batch()
        || alloc.task_group().is_some_and(|group| !group.volumes.is_empty())
        || !written_places(alloc).is_empty()
        || alloc.image_volumes().is_some_and(|directory| directory != alloc.id)
}

/// Why `new` must not start before `running` has ended.
pub fn conflict(running: &Allocation, new: &Allocation) -> Option<Conflict> {
    let is_same_instance = running.slot == new.slot && running.group == new.group && running.job.id == new.job.id;
    if is_same_instance && new.job.kind.is_batch() {
        return Some(Conflict::BatchInstance);
    }
    if running.image_volumes().is_some() && running.image_volumes() == new.image_volumes() && running.id != new.id {
        return Some(Conflict::Volume(IMAGE_VOLUMES.to_owned()));
    }
    // A renamed group takes over the data of the old one.
    let is_heir = running.slot == new.slot && running.job.id == new.job.id && new.job.group(&running.group).is_none();
    // So may a job under a new name, which the node cannot tell from one that shares the volume.
    let may_be_renamed =
        running.slot == new.slot && running.job.id != new.job.id && running.desired == DesiredStatus::Stop;
    if (is_same_instance || is_heir || may_be_renamed) && running.id != new.id {
        let held = running.written_data();
        if let Some(volume) = new.written_data().into_iter().find(|volume| held.contains(volume)) {
            return Some(Conflict::Volume(volume));
        }
    }
    if (is_same_instance || is_heir)
        && running.desired == DesiredStatus::Stop
        && let Some(volume) = written_by_both(running, new)
    {
        return Some(Conflict::Volume(volume));
    }
    if !InventoryUsage::applies_to(running) {
        return None;
    }
    host_volume_conflict(running, new).or_else(|| csi_volume_conflict(running, new)).map(Conflict::Volume)
}

/// An access mode that lets several instances write is no reason for an instance to overlap with its own successor.
fn written_by_both(running: &Allocation, new: &Allocation) -> Option<String> {
    let held = written_places(running);
    written_places(new).into_iter().find(|place| held.contains(place))
}

/// The host volumes, named volumes and paths of the node that it can write to, whatever the type of its job.
fn written_places(alloc: &Allocation) -> Vec<String> {
    let Some(group) = alloc.task_group() else { return Vec::new() };
    let volumes = group.host_volumes().filter(|volume| volume.writes()).map(|volume| volume.source_of(alloc.slot));
    let paths = group.tasks.iter().flat_map(Task::written_host_paths).map(str::to_owned);
    volumes.chain(group.written_data(alloc.slot)).chain(paths).collect()
}

fn host_volume_conflict(running: &Allocation, new: &Allocation) -> Option<String> {
    let mut usage = InventoryUsage::default();
    usage.add(running);
    let volume = new.task_group()?.host_volumes().find(|volume| usage.has_write_conflict(volume, new.slot))?;
    Some(volume.source_of(new.slot))
}

fn csi_volume_conflict(running: &Allocation, new: &Allocation) -> Option<String> {
    for (volume, held) in claims_of(running) {
        let mut claims = Claims::default();
        claims.add(running.id, held);
        if claims_of(new).any(|(wanted, claim)| wanted == volume && !claims.admit(claim)) {
            return Some(volume);
        }
    }
    None
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Volume(volume) => write!(f, "it still uses volume {volume}"),
            Self::BatchInstance => f.write_str("it is the same instance of the batch job"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::fixtures::allocation;
    use model::{JobKind, VolumeAccess, VolumeKind, VolumeRequest};
    use std::sync::Arc;

    fn with_volume(kind: VolumeKind, source: &str, access: VolumeAccess) -> Allocation {
        let mut alloc = allocation(1);
        let volume = VolumeRequest { kind, source: source.to_owned(), access, ..fixtures::volume_request() };
        Arc::make_mut(&mut alloc.job).groups[0].volumes.push(volume);
        alloc
    }

    #[test]
    fn a_single_writer_excludes_other_writers_of_its_host_volume() {
        let host = |source, access| with_volume(VolumeKind::Host, source, access);
        let single = host("data", VolumeAccess::SingleWriter);
        let shared = host("data", VolumeAccess::Writer);
        let in_use = Some(Conflict::Volume("data".to_owned()));
        assert_eq!(conflict(&single, &single), in_use);
        assert_eq!(conflict(&single, &shared), in_use);
        assert_eq!(conflict(&shared, &single), in_use);
        assert_eq!(conflict(&shared, &shared), None);
        assert_eq!(conflict(&single, &host("other", VolumeAccess::SingleWriter)), None);
        assert_eq!(conflict(&single, &host("data", VolumeAccess::Reader)), None);
    }

    #[test]
    fn an_instance_that_writes_a_host_volume_ends_before_its_successor_starts() {
        let new = with_volume(VolumeKind::Host, "data", VolumeAccess::Writer);
        let stopping = Allocation { desired: DesiredStatus::Stop, ..new.clone() };
        assert_eq!(conflict(&stopping, &new), Some(Conflict::Volume("data".to_owned())));
        assert_eq!(conflict(&Allocation { slot: 1, ..stopping }, &new), None);
    }

    #[test]
    fn a_successor_waits_for_the_writer_of_its_data_even_if_that_is_not_stopping() {
        let mut running = with_volume(VolumeKind::Host, "data", VolumeAccess::MultiWriter);
        let group = &mut Arc::make_mut(&mut running.job).groups[0];
        group.tasks[0].driver = model::TaskDriver::RawExec(model::ExecConfig::default());
        let canary = Allocation { id: allocation(2).id, ..running.clone() };
        assert_eq!(conflict(&running, &canary), Some(Conflict::Volume("data".to_owned())));
        assert_eq!(conflict(&running, &Allocation { slot: 1, ..canary }), None);
    }

    #[test]
    fn another_job_shares_a_volume_only_with_a_writer_that_stays() {
        let mut old = with_volume(VolumeKind::Host, "data", VolumeAccess::Writer);
        Arc::make_mut(&mut old.job).groups[0].tasks[0].driver =
            model::TaskDriver::RawExec(model::ExecConfig::default());
        let mut renamed = Allocation { id: allocation(2).id, ..old.clone() };
        Arc::make_mut(&mut renamed.job).id = model::JobId::in_default("renamed");
        assert_eq!(conflict(&old, &renamed), None);
        old.desired = DesiredStatus::Stop;
        assert_eq!(conflict(&old, &renamed), Some(Conflict::Volume("data".to_owned())));
    }

    #[test]
    fn a_container_ends_before_its_successor_gets_its_path_or_named_volume() {
        use model::{ConfigValue, PluginConfig, TaskDriver};
        for (kind, source, expected) in
            [(JobKind::Service, "/srv/db", "/srv/db"), (JobKind::System, "db", "container:db")]
        {
            let volumes = ConfigValue::List(vec![ConfigValue::Text(format!("{source}:/data"))]);
            let config = [("volumes", volumes), ("volume_driver", ConfigValue::Text("local".to_owned()))];
            let config = config.map(|(key, value)| (key.to_owned(), value)).into();
            let mut new = allocation(1);
            let job = Arc::make_mut(&mut new.job);
            job.kind = kind;
            job.groups[0].tasks[0].driver = TaskDriver::Plugin(PluginConfig { driver: model::Plugin::Docker, config });
            let stopping = Allocation { id: allocation(2).id, desired: DesiredStatus::Stop, ..new.clone() };
            assert!(is_exclusive(&new));
            assert_eq!(conflict(&stopping, &new), Some(Conflict::Volume(expected.to_owned())));
        }
    }

    #[test]
    fn a_csi_volume_is_shared_only_as_its_access_mode_allows() {
        let single = with_volume(VolumeKind::Csi, "data", VolumeAccess::Writer);
        let shared = with_volume(VolumeKind::Csi, "data", VolumeAccess::SharedWriter);
        assert_eq!(conflict(&single, &single), Some(Conflict::Volume("data".to_owned())));
        assert_eq!(conflict(&shared, &shared), None);
    }

    #[test]
    fn only_batch_jobs_exclude_their_own_instance() {
        let of_kind = |kind, slot| {
            let mut alloc = Allocation { slot, ..allocation(1) };
            Arc::make_mut(&mut alloc.job).kind = kind;
            alloc
        };
        let conflicts = |kind, slot| conflict(&of_kind(kind, 0), &of_kind(kind, slot));
        assert_eq!(conflicts(JobKind::Batch, 0), Some(Conflict::BatchInstance));
        assert_eq!(conflicts(JobKind::Sysbatch, 0), Some(Conflict::BatchInstance));
        assert_eq!(conflicts(JobKind::Batch, 1), None);
        assert_eq!(conflicts(JobKind::Service, 0), None);
    }
}

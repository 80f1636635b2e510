//! What restoring a snapshot would do to the allocations. The restore is applied to a copy of the catalog, and the
//! scheduler plans every job on that copy.

use super::view::View;
use catalog::Catalog;
use cluster_state::{CatalogImage, Command, Envelope, EvalTrigger, Refusal};
use model::{AllocId, Allocation, ClientStatus, DesiredStatus, JobId, NodeId};
use server_core::clock::ClockReading;
use server_core::state::evals;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The change of one instance of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreChange {
    pub namespace: String,
    /// The allocation's name, such as `web.api[0]`.
    pub name: String,
    /// The node on which it is stopped.
    pub from: Option<String>,
    /// The node on which it starts.
    pub to: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestorePreview {
    pub changes: Vec<RestoreChange>,
    /// The groups that would not get all their allocations, with the number that is missing.
    pub unplaced: Vec<(JobId, String, u32)>,
}

/// An instance of a group: the job, the group, the slot and, for a system job, the node.
type InstanceKey = (JobId, String, u32, Option<NodeId>);

/// The nodes that it names are a forecast, because the real plans are made later and with another seed.
pub fn preview_restore(
    current: &Catalog,
    image: CatalogImage,
    time: ClockReading,
    seed: u64,
) -> Result<RestorePreview, Refusal> {
    let command = Command::RestoreCatalog { image: Box::new(image), evals: Vec::new() };
    let envelope = Envelope { proposed_at: time.now, feature_level: command.feature_level(), command };
    let (restored, outcome) = current.applied(current.index().next(), &envelope);
    outcome?;

    // Collect the allocations that would run in the end: those that no plan stops, and those that plans place.
    let mut view = View::of(after_stops(&restored), false);
    let mut running: BTreeMap<AllocId, Arc<Allocation>> =
        running_in(&view.catalog).map(|alloc| (alloc.id, Arc::clone(alloc))).collect();
    let mut preview = RestorePreview::default();
    for job in restored.jobs().iter().filter(|job| !job.is_template()) {
        let plan = view.preview(&evals::for_job(job, EvalTrigger::JobRegister), time, seed);
        for stop in &plan.stops {
            running.remove(&stop.alloc_id);
        }
        let placed: Vec<Arc<Allocation>> = plan.placements.into_iter().map(Arc::new).collect();
        view.reserve(&placed);
        for alloc in placed {
            running.insert(alloc.id, alloc);
        }
        for (group, count) in plan.queued {
            preview.unplaced.push((job.id.clone(), group, count));
        }
    }

    // Compare them with those that run now.
    let running_now: BTreeSet<AllocId> = running_in(current).map(|alloc| alloc.id).collect();
    let mut changes: BTreeMap<InstanceKey, RestoreChange> = BTreeMap::new();
    for alloc in running_in(current).filter(|alloc| !running.contains_key(&alloc.id)) {
        change_of(&mut changes, alloc).from = Some(alloc.node_name.clone());
    }
    for alloc in running.values().filter(|alloc| !running_now.contains(&alloc.id)) {
        change_of(&mut changes, alloc).to = Some(alloc.node_name.clone());
    }
    preview.changes = changes.into_values().collect();
    Ok(preview)
}

fn running_in(catalog: &Catalog) -> impl Iterator<Item = &Arc<Allocation>> {
    catalog.allocs().iter().filter(|alloc| alloc.is_live() && alloc.desired == DesiredStatus::Run)
}

/// The catalog as it will be once the allocations that are stopping have ended, and have released their volumes.
fn after_stops(catalog: &Catalog) -> Catalog {
    let mut image = catalog.image();
    for alloc in &mut image.allocs {
        if alloc.is_live() && alloc.desired == DesiredStatus::Stop {
            Arc::make_mut(alloc).client = ClientStatus::Complete;
        }
    }
    Catalog::from_image(image)
}

fn change_of<'a>(changes: &'a mut BTreeMap<InstanceKey, RestoreChange>, alloc: &Allocation) -> &'a mut RestoreChange {
    let node = alloc.job.kind.is_system().then_some(alloc.node_id);
    changes.entry((alloc.job_id().clone(), alloc.group.clone(), alloc.slot, node)).or_insert_with(|| RestoreChange {
        namespace: alloc.job_id().namespace().to_owned(),
        name: alloc.name(),
        from: None,
        to: None,
    })
}

impl RestoreChange {
    pub fn action(&self) -> &'static str {
        match (&self.from, &self.to) {
            (Some(from), Some(to)) if from == to => "replace",
            (Some(_), Some(_)) => "move",
            (Some(_), None) => "stop",
            (None, _) => "start",
        }
    }
}

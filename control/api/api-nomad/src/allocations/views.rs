//! Allocations as the API shows them, with what other records say about them.

use crate::jobs::to_reply;
use catalog::Catalog;
use cluster_state::EvalStatus;
use model::{AllocId, Allocation, ClientStatus, DesiredStatus, JobId, Timestamp};
use nomad_api::{AllocRelations, RescheduleEvent, RescheduleTracker};
use ordered::{CollectMap, SharedSort};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// How many predecessors are searched for reschedules.
const PREDECESSORS_MAX: usize = 10;

/// Renders the allocations of one response.
pub(crate) struct AllocViews<'c> {
    pub catalog: &'c Catalog,
    pub is_compatible: bool,
    /// By job: each allocation's newest replacement. Collected once, because a list would otherwise take quadratic
    /// time.
    replacements: RefCell<BTreeMap<JobId, BTreeMap<AllocId, AllocId>>>,
}

impl<'c> AllocViews<'c> {
    pub fn new(catalog: &'c Catalog, is_compatible: bool) -> Self {
        Self { catalog, is_compatible, replacements: RefCell::default() }
    }

    pub fn stub(&self, alloc: &Allocation) -> nomad_api::AllocationListStub {
        nomad_api::AllocationListStub::new(alloc, self.relations(alloc), self.is_compatible)
    }

    pub fn without_job(&self, alloc: &Allocation) -> nomad_api::Allocation {
        nomad_api::Allocation::new(alloc, self.relations(alloc), self.is_compatible)
    }

    pub fn full(&self, alloc: &Allocation) -> nomad_api::Allocation {
        nomad_api::Allocation {
            job: Some(to_reply(self.catalog, &alloc.job, self.is_compatible)),
            ..self.without_job(alloc)
        }
    }

    /// Like [`Self::full`], with the allocations that it preempted, which takes a search of its node.
    pub fn detailed(&self, alloc: &Allocation) -> nomad_api::Allocation {
        let reason = preemption_reason(alloc);
        let victims = self.catalog.allocs().of_node(alloc.node_id).filter(|other| other.desired_description == reason);
        let victims: Vec<String> = victims.map(|victim| victim.id.to_string()).collect();
        nomad_api::Allocation { preempted_allocations: (!victims.is_empty()).then_some(victims), ..self.full(alloc) }
    }

    fn relations(&self, alloc: &Allocation) -> AllocRelations {
        let next = self.replacement(alloc);
        let awaits_reschedule = next.is_none() && alloc.client == ClientStatus::Failed;
        AllocRelations {
            node_address: self.catalog.nodes().get(alloc.node_id).map(|node| node.address),
            next_allocation: next.map(|id| id.to_string()).unwrap_or_default(),
            followup_eval_id: awaits_reschedule.then(|| self.delayed_eval(alloc)).flatten().unwrap_or_default(),
            reschedule_tracker: self.reschedules(alloc),
            preempted_by_allocation: self.preemptor(alloc).unwrap_or_default(),
        }
    }

    /// While an allocation should still run, those that refer to it are canaries and not replacements.
    fn replacement(&self, alloc: &Allocation) -> Option<AllocId> {
        if alloc.is_live() && alloc.desired == DesiredStatus::Run {
            return None;
        }

        // Sort by age, so that the newest replacement of an allocation overwrites the earlier ones in the map.
        let of_job = || {
            let mut later: Vec<_> = self.catalog.allocs().of_job(alloc.job_id()).collect();
            later.shared_sort_by_key(|later| later.created_at_index);
            later.into_iter().filter_map(|later| Some((later.previous?, later.id))).collect_map()
        };
        self.replacements.borrow_mut().entry(alloc.job_id().clone()).or_insert_with(of_job).get(&alloc.id).copied()
    }

    fn delayed_eval(&self, alloc: &Allocation) -> Option<String> {
        let mut evals = self.catalog.evals().of_job(alloc.job_id());
        let delayed = evals.find(|eval| eval.status == EvalStatus::Pending && eval.wait_until != Timestamp::NEVER);
        delayed.map(|eval| eval.id.to_string())
    }

    /// The failures that led to this allocation, as far as their records are kept.
    fn reschedules(&self, alloc: &Allocation) -> Option<RescheduleTracker> {
        // Follow the predecessors, newest first. Only those that failed were rescheduled; the others were replaced for
        // another reason.
        let mut events = Vec::new();
        let mut later = alloc;
        for _ in 0..PREDECESSORS_MAX {
            let previous = later.previous.filter(|_| later.reschedules > 0);
            let Some(earlier) = previous.and_then(|id| self.catalog.allocs().get(id)) else { break };
            if earlier.client == ClientStatus::Failed {
                let ended_at = earlier.task_states.values().map(|state| state.finished_at).max();
                let waited =
                    later.created_at.since(ended_at.filter(|at| *at != Timestamp::NEVER).unwrap_or(later.created_at));
                events.push(RescheduleEvent {
                    reschedule_time: later.created_at.0,
                    prev_alloc_id: earlier.id.to_string(),
                    prev_node_id: earlier.node_id.to_string(),
                    delay: waited.as_secs().saturating_mul(1_000_000_000),
                });
            }
            later = earlier;
        }

        events.reverse();
        (!events.is_empty()).then_some(RescheduleTracker { events })
    }

    fn preemptor(&self, alloc: &Allocation) -> Option<String> {
        if !alloc.desired_description.starts_with("preempted by ") {
            return None;
        }

        // The description names only the preemptor's job, group and slot. Of the node's later allocations in that slot,
        // take the first.
        let later = self.catalog.allocs().of_node(alloc.node_id).filter(|other| {
            other.created_at_index > alloc.created_at_index && preemption_reason(other) == alloc.desired_description
        });
        later.min_by_key(|other| other.created_at_index).map(|other| other.id.to_string())
    }
}

/// What the scheduler stores as the description of the allocations that this one preempts.
fn preemption_reason(alloc: &Allocation) -> String {
    format!("preempted by {}.{}[{}]", alloc.job.id, alloc.group, alloc.slot)
}

#[cfg(test)]
mod tests {
    use super::*;
    use cluster_state::CatalogImage;
    use model::{Index, Job, TaskGroup};
    use server::state::fixtures::{alloc, node};
    use std::sync::Arc;

    fn job(name: &str) -> Arc<Job> {
        Arc::new(Job { groups: vec![TaskGroup::named("g")], ..Job::named(name) })
    }

    fn catalog_of(allocs: [&Allocation; 2]) -> Catalog {
        let allocs = allocs.map(|alloc| Arc::new(alloc.clone())).into();
        Catalog::from_image(CatalogImage { allocs, ..CatalogImage::default() })
    }

    #[test]
    fn a_failed_allocation_and_its_replacement_refer_to_each_other() {
        let old = Allocation { client: ClientStatus::Failed, ..alloc(1, &job("web"), &node(1)) };
        let new = Allocation { previous: Some(old.id), reschedules: 1, ..alloc(2, &old.job, &node(1)) };
        let catalog = catalog_of([&old, &new]);
        let native = AllocViews::new(&catalog, false);
        let compatible = AllocViews::new(&catalog, true);
        assert_eq!(native.stub(&old).next_allocation, new.id.to_string());
        assert_eq!(native.full(&new).next_allocation, "");
        let [event] = native.stub(&new).reschedule_tracker.expect("a tracker").events.try_into().expect("one event");
        assert_eq!(event.prev_alloc_id, old.id.to_string());
        assert_eq!([native.stub(&old).desired_status, compatible.stub(&old).desired_status], ["run", "stop"]);
    }

    #[test]
    fn a_preempted_allocation_and_its_preemptor_refer_to_each_other() {
        let urgent = Allocation { created_at_index: Index(99), slot: 0, ..alloc(2, &job("urgent"), &node(1)) };
        let desired = DesiredStatus::Stop;
        let desired_description = "preempted by urgent.g[0]".to_owned();
        let victim = Allocation { desired, desired_description, ..alloc(1, &job("web"), &node(1)) };
        let catalog = catalog_of([&urgent, &victim]);
        let views = AllocViews::new(&catalog, true);
        let evicted = views.stub(&victim);
        assert_eq!(
            (evicted.desired_status.as_str(), evicted.preempted_by_allocation),
            ("evict", urgent.id.to_string())
        );
        assert_eq!(views.detailed(&urgent).preempted_allocations, Some(vec![victim.id.to_string()]));
    }
}

//! Tests of an operator's deletion of evaluations.

use super::fixtures::*;
use cluster_state::{Command, EvalStatus, Evaluation, SchedulerSettings};

#[test]
fn evaluations_are_deleted_only_while_paused_and_without_live_allocations() {
    let mut log = Log::ready();
    log.must(Command::RegisterNode(Box::new(node(1, "n1"))));
    log.register(job("web", 1));
    assert!(log.place_on("web", 0, alloc_id(1), 1));
    let placed_by = log.state.allocs().get(alloc_id(1)).unwrap().eval_id;
    let needed = Evaluation { id: placed_by, ..eval(1, "web") };
    let waiting = eval(2, "other");
    log.must(Command::UpsertEvals(vec![waiting.clone()]));
    log.must(Command::UpsertEvals(vec![Evaluation { status: EvalStatus::Blocked, ..needed.clone() }]));

    let delete = |ids: &[_]| Command::DeleteEvals { ids: ids.to_vec(), unblock: vec![needed.id] };
    log.refused(delete(&[waiting.id]));
    let settings = SchedulerSettings { is_paused: true, ..SchedulerSettings::default() };
    log.must(Command::SetScheduler { settings, cas: None });
    log.refused(delete(&[waiting.id, needed.id]));
    log.must(delete(&[waiting.id]));
    let statuses = [needed.id, waiting.id].map(|id| log.state.evals().get(id).map(|eval| eval.status));
    assert_eq!(statuses, [Some(EvalStatus::Complete), None]);
}

//! No planned action stops an allocation whose replacement cannot start, and each goes on once that can.

use super::cluster::Cluster;
use super::{STEPS_MAX, job, settle};
use cluster_state::Command;
use model::{AllocId, Drain, Eligibility, JobKind, Timestamp, UpdateOrder};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use sim::runs::seeds;
use std::collections::BTreeSet;

#[test]
fn nothing_stops_while_its_replacement_cannot_be_fetched() {
    let (first, count) = seeds(120);
    for seed in first..first + count {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut job = job(&mut rng);
        // The other orders start the replacement beside the old allocation.
        for policy in job.groups.iter_mut().filter_map(|group| group.update.as_mut()) {
            policy.order = UpdateOrder::StopFirst;
            policy.canary = 0;
            policy.auto_promote = false;
            policy.limit_explicit = policy.has_default_limit().then_some(true);
        }
        let mut cluster = Cluster::new(job.id.clone(), rng);
        cluster.register(&job).unwrap();
        settle(&mut cluster);
        let running = |cluster: &Cluster| cluster.running().map(|alloc| alloc.id).collect::<BTreeSet<AllocId>>();
        let before = running(&cluster);
        let first = cluster.running().find(|alloc| alloc.group == "api").unwrap().clone();

        job.groups[0].tasks[0].env.insert("BUILD".to_owned(), "2".to_owned());
        // A budget of zero blocks drains on purpose.
        let may_drain = job.kind == JobKind::Service && job.disruption.is_none_or(|budget| budget.max_unavailable > 0);
        for is_registry_down in [true, false] {
            cluster.is_registry_down = is_registry_down;
            let eval = cluster.eval();
            let command = match seed % 3 {
                1 => Command::RestartJob { job_id: job.id.clone(), eval },
                2 if may_drain => Command::SetNodeDrain {
                    node_id: first.node_id,
                    drain: Some(Drain {
                        started_at: first.created_at,
                        deadline: Timestamp::NEVER,
                        ignore_system: false,
                    }),
                    eligibility: Eligibility::Ineligible,
                    meta: Default::default(),
                    evals: vec![eval],
                },
                _ => Command::RegisterJob { job: Box::new(job.clone()), eval, enforce_index: None },
            };
            cluster.apply(command).unwrap();
            (0..STEPS_MAX).for_each(|_| cluster.step());
            if is_registry_down {
                assert_eq!(running(&cluster), before, "SEED={seed}");
            } else {
                assert!(!running(&cluster).contains(&first.id), "SEED={seed}: the action does not go on");
            }
        }
    }
}

#[test]
fn a_renamed_group_runs_on_while_its_heir_fits_nowhere() {
    let (first, count) = seeds(60);
    for seed in first..first + count {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut job = job(&mut rng);
        let mut cluster = Cluster::new(job.id.clone(), rng);
        cluster.register(&job).unwrap();
        settle(&mut cluster);
        let count_of = |cluster: &Cluster, group: &str| cluster.running().filter(|alloc| alloc.group == group).count();
        let before = count_of(&cluster, "api");

        job.groups[0].name = "renamed".to_owned();
        let mut too_large = job.clone();
        too_large.groups[0].tasks[0].resources.memory_mb = 640_000;
        cluster.register(&too_large).unwrap();
        (0..STEPS_MAX).for_each(|_| cluster.step());
        assert_eq!(count_of(&cluster, "api"), before, "SEED={seed}");

        cluster.register(&job).unwrap();
        (0..STEPS_MAX).for_each(|_| cluster.step());
        assert_eq!((count_of(&cluster, "api"), count_of(&cluster, "renamed")), (0, before), "SEED={seed}");
    }
}

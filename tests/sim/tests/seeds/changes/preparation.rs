//! No planned action stops an allocation whose replacement cannot start, and each goes on once that can.

use super::{NODES, SECONDS_MAX, job, pass_second, settle};
use cluster_state::Command;
use model::{AllocId, Drain, Eligibility, JobKind, Timestamp, UpdateOrder};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use sim::cluster::{Setup, World};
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
        let mut world = World::new(seed, Setup::calm(NODES));
        world.register(&job).unwrap();
        settle(&mut world);
        let running = |world: &World| world.running().map(|alloc| alloc.id).collect::<BTreeSet<AllocId>>();
        let before = running(&world);
        let first = world.running().find(|alloc| alloc.group == "api").unwrap().clone();

        job.groups[0].tasks[0].env.insert("BUILD".to_owned(), "2".to_owned());
        // A budget of zero blocks drains on purpose.
        let may_drain = job.kind == JobKind::Service && job.disruption.is_none_or(|budget| budget.max_unavailable > 0);
        for is_registry_down in [true, false] {
            world.is_registry_down = is_registry_down;
            let eval = world.eval(&job.id);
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
            world.apply(command).unwrap();
            (0..SECONDS_MAX).for_each(|_| pass_second(&mut world));
            if is_registry_down {
                assert_eq!(running(&world), before, "SEED={seed}");
            } else {
                assert!(!running(&world).contains(&first.id), "SEED={seed}: the action does not go on");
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
        let mut world = World::new(seed, Setup::calm(NODES));
        world.register(&job).unwrap();
        settle(&mut world);
        let count_of = |world: &World, group: &str| world.running().filter(|alloc| alloc.group == group).count();
        let before = count_of(&world, "api");

        job.groups[0].name = "renamed".to_owned();
        let mut too_large = job.clone();
        too_large.groups[0].tasks[0].resources.memory_mb = 640_000;
        world.register(&too_large).unwrap();
        (0..SECONDS_MAX).for_each(|_| pass_second(&mut world));
        assert_eq!(count_of(&world, "api"), before, "SEED={seed}");

        world.register(&job).unwrap();
        (0..SECONDS_MAX).for_each(|_| pass_second(&mut world));
        assert_eq!((count_of(&world, "api"), count_of(&world, "renamed")), (0, before), "SEED={seed}");
    }
}

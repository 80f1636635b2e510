//! No change of a job leaves fewer instances serving than its limit allows, even if the new version is broken.
#![cfg(test)]

mod arrivals;
mod clients;
mod mutation;
mod preparation;

use model::{
    Check, CheckKind, DisruptionBudget, ExecConfig, HealthCheck, Job, JobKind, Network, NetworkMode, PortRequest,
    Service, Task, TaskDriver, TaskGroup, UpdateOrder, UpdatePolicy,
};
use mutation::{Field, Schema};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use sim::cluster::{Defect, Setup, World};
use sim::runs::seeds;
use std::time::Duration;

/// Fields that no running instance and no client notices, so a version that changes only these cannot be broken. Every
/// other field is assumed to be able to break it.
const INERT: [&str; 31] = [
    "name",
    "priority",
    "datacenters",
    "node_pool",
    "constraints",
    "affinities",
    "spreads",
    "depends_on",
    "max_unavailable",
    "all_at_once",
    "groups.count",
    "groups.constraints",
    "groups.affinities",
    "groups.spreads",
    "groups.update",
    "groups.migrate",
    "groups.restart",
    "groups.reschedule",
    "groups.disconnect",
    "groups.scaling",
    "groups.shutdown_delay",
    "groups.tasks.constraints",
    "groups.tasks.affinities",
    "groups.tasks.restart",
    "groups.tasks.shutdown_delay",
    "groups.tasks.kill_timeout",
    "groups.tasks.kill_signal",
    "groups.tasks.pre_stop",
    "groups.tasks.logs",
    "groups.tasks.actions",
    "groups.tasks.scaling",
];
/// Fields that an update of a running job cannot change: they make another job, or are no part of its specification.
const FIXED: [&str; 12] = [
    "id",
    "namespace",
    "kind",
    "periodic",
    "parameterized",
    "version",
    "stopped",
    "stable",
    "submitted_at",
    "source",
    "multiregion",
    // Only read if a stored job has no `migrate` block.
    "groups.migrate_max_parallel",
];
/// The group that no mutation touches. It shares the job's `disruption` budget.
const BYSTANDER: &str = "bystander";
const NODES: usize = 4;
const SECONDS_MAX: usize = 120;
const JOBS_MAX: usize = 50;
const ATTEMPTS_MAX: usize = 100;
/// Fields that are changed more often than the others, because they add, remove and move instances.
const STRUCTURAL: [&str; 6] =
    ["groups", "groups.name", "groups.count", "groups.services", "groups.services.checks.http.path", "datacenters"];

#[test]
fn no_change_of_any_field_takes_more_instances_than_the_limit() {
    let schema = Schema::load();
    let mut fields = schema.fields();
    fields.retain(|field| !field.is_within(&FIXED));
    let structural: Vec<Field> = fields.iter().filter(|field| STRUCTURAL.contains(&&*field.name())).cloned().collect();
    fields.extend(structural.iter().cycle().take(STRUCTURAL.len() * 40).cloned());

    // Consecutive seeds go through all fields.
    let (first, count) = seeds(fields.len() as u64);
    let mut violations = Vec::new();
    for seed in first..first + count {
        let field = &fields[seed as usize % fields.len()];
        if let Err(what) = run(&schema, field, seed) {
            violations.push(format!("SEED={seed} changes {}: {what}", field.name()));
        }
    }
    let repeat = "repeat one with: SEED=N cargo test -p sim --test seeds changes::";
    assert!(violations.is_empty(), "{} of {count} failed; {repeat}\n{}", violations.len(), violations.join("\n"));
}

fn run(schema: &Schema, field: &Field, seed: u64) -> Result<(), String> {
    // Some fields can be changed only in some jobs, such as `auto_promote` in one with canaries.
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let outcome = (0..JOBS_MAX).find_map(|_| run_on(schema, field, &job(&mut rng), &mut rng));
    outcome.unwrap_or_else(|| Err("no valid value was generated".to_owned()))
}

/// Returns `None` if the field cannot be changed in this job.
fn run_on(schema: &Schema, field: &Field, old: &Job, rng: &mut ChaCha8Rng) -> Option<Result<(), String>> {
    // Deploy the first version, and let some of its instances hang.
    let mut world = World::new(rng.random(), Setup::calm(NODES));
    world.register(old).unwrap();
    settle(&mut world);
    let sick = *[0, 0, 0, 1, 2].choose(rng).unwrap();
    world.sicken(sick);
    (0..8).for_each(|_| pass_second(&mut world));

    // Submit the change.
    let mut attempts = (0..ATTEMPTS_MAX).filter_map(|_| schema.mutate(old, field, rng));
    attempts.find(|new| world.register(new).is_ok())?;
    // A `scaling` block may have changed the count.
    let new = Job::clone(world.catalog.jobs().get(&old.id).unwrap());
    let defect = *[None, Some(Defect::Hangs), Some(Defect::Hangs), Some(Defect::Crashes)].choose(rng).unwrap();
    if let Some(defect) = defect.filter(|_| !field.is_within(&INERT)) {
        let is_changed = |group: &&TaskGroup| !field.is_within(&["groups"]) || old.group(&group.name) != Some(group);
        world.defects.version = Some((old.id.clone(), 1));
        world.defects.groups = new.groups.iter().filter(is_changed).map(|group| (group.name.clone(), defect)).collect();
    }

    Some(watch(world, field, old, &new, sick))
}

/// Lets the change roll out, fail or revert.
fn watch(mut world: World, field: &Field, old: &Job, new: &Job, sick: usize) -> Result<(), String> {
    let before = world.serving(|_| true);
    let floors = floors(&world, old, new);
    let scenario = format!("{sick} sick, {:?}, {}", world.defects, describe(new));
    for second in 0..SECONDS_MAX {
        pass_second(&mut world);
        for floor in &floors {
            let serving = world.serving(floor.is_counted);
            if serving < floor.serving {
                return Err(format!("{serving} serve after {second} s, {} must; {scenario}", floor.serving));
            }
        }
        if world.is_settled() {
            break;
        }
    }

    // Doing nothing would keep every limit.
    if sick > 0 || world.has_lacked_room || field.is_within(&["groups.update", "groups.migrate"]) {
        return Ok(());
    }
    if world.defects.groups.is_empty() && world.running().any(|alloc| alloc.job.version != new.version) {
        return Err(format!("a working version was not rolled out; {scenario}"));
    }
    let was_reverted = world.catalog.jobs().get(&old.id).unwrap().version == 2;
    if was_reverted && world.serving(|_| true) != before {
        return Err(format!("the revert has not brought all instances back; {scenario}"));
    }
    Ok(())
}

fn settle(world: &mut World) {
    while !world.is_settled() {
        world.step();
    }
}

/// The generated jobs have limits of their own, so the world's invariants are not checked.
fn pass_second(world: &mut World) {
    (0..4).for_each(|_| world.step());
}

fn at_level(feature_level: u32, seed: u64) -> World {
    World::new(seed, Setup { feature_level, ..Setup::calm(NODES) })
}

/// How many instances of some groups have to serve at all times.
struct Floor {
    is_counted: fn(&str) -> bool,
    serving: u32,
}

/// The floors that both versions agree on, because a revert brings back the limits and counts of the old one.
fn floors(world: &World, old: &Job, new: &Job) -> Vec<Floor> {
    let budget = |job: &Job| Some(job.disruption?.max_unavailable.max(1));
    let max_parallel = |job: &Job| {
        let groups = job.groups.iter().filter(|group| group.name != BYSTANDER);
        let limit = |group: &TaskGroup| match job.disruption {
            Some(_) => group.update.filter(UpdatePolicy::sets_limit),
            None => Some(group.update.unwrap_or_default()).filter(UpdatePolicy::deploys),
        };
        groups.map(|group| Some(limit(group)?.max_parallel)).sum::<Option<u32>>()
    };
    let floor = |limits: Option<(u32, u32)>, is_counted: fn(&str) -> bool| {
        let (of_old, of_new) = limits?;
        let wanted = wanted(world, old, is_counted).min(wanted(world, new, is_counted));
        // If too few serve already, none of them may be taken.
        let serving = wanted.saturating_sub(of_old.max(of_new)).min(world.serving(is_counted));
        Some(Floor { is_counted, serving })
    };
    let of_job = floor(budget(old).zip(budget(new)), |_| true);
    let of_group = floor(max_parallel(old).zip(max_parallel(new)), |group| group != BYSTANDER);
    of_job.into_iter().chain(of_group).collect()
}

fn wanted(world: &World, job: &Job, is_counted: fn(&str) -> bool) -> u32 {
    let of_group = |group: &TaskGroup| {
        if job.kind == JobKind::Service || group.count == 0 {
            return group.count;
        }
        let feasible = world.catalog.nodes().iter().filter(|node| scheduler::may_run(job, group, node)).count();
        // A version that can run nowhere is broken, not scaled down.
        if feasible == 0 { NODES as u32 } else { feasible as u32 }
    };
    job.groups.iter().filter(|group| is_counted(&group.name)).map(of_group).sum()
}

/// A job that states a limit in one of the possible ways, or none.
fn job(rng: &mut ChaCha8Rng) -> Job {
    let kind = if rng.random_bool(0.25) { JobKind::System } else { JobKind::Service };
    let canaries = if kind == JobKind::System { 50 } else { 1 };
    let starts_first = kind == JobKind::Service && rng.random_bool(0.3);
    let mut policy = UpdatePolicy {
        max_parallel: rng.random_range(1..=3),
        health_check: if rng.random_bool(0.2) { HealthCheck::TaskStates } else { HealthCheck::Checks },
        min_healthy_time: Duration::from_secs(2),
        healthy_deadline: Duration::from_secs(12),
        progress_deadline: Duration::from_secs(25),
        canary: if rng.random_bool(0.3) { canaries } else { 0 },
        auto_revert: rng.random_bool(0.7),
        order: if starts_first { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst },
        resize: rng.random(),
        ..UpdatePolicy::default()
    };
    policy.auto_promote = policy.canary > 0;
    policy.limit_explicit = policy.has_default_limit().then(|| rng.random());
    let disruption = rng.random_bool(0.6).then(|| DisruptionBudget { max_unavailable: rng.random_range(0..=2) });
    let update = rng.random_bool(0.8).then_some(policy);

    let count = if kind == JobKind::System { 1 } else { rng.random_range(2..=5) };
    let mut groups = vec![TaskGroup { count, update, ..group("api") }];
    if rng.random_bool(0.3) {
        groups.push(TaskGroup { update, ..group(BYSTANDER) });
    }
    Job { kind, disruption, groups, ..Job::named("shop") }
}

fn group(name: &str) -> TaskGroup {
    let second = Duration::from_secs(1);
    let checks = vec![Check::named("ready", CheckKind::http("/health"), 4 * second, second)];
    let tags = vec![format!("urlprefix-/{name}")];
    let port = PortRequest { label: "http".to_owned(), static_port: None, to: None, host_network: None };
    let config = ExecConfig { command: "/bin/app".to_owned(), ..ExecConfig::default() };
    let mut group = TaskGroup {
        network: Some(Network::of(NetworkMode::Host, vec![port])),
        services: vec![Service { checks, tags, ..Service::named(name, Some("http")) }],
        tasks: vec![Task::named("main", TaskDriver::Exec(config))],
        ..TaskGroup::named(name)
    };
    group.migrate.min_healthy_time = 2 * second;
    group
}

fn describe(job: &Job) -> String {
    let groups: Vec<_> = job.groups.iter().map(|group| (&group.name, group.count, group.update)).collect();
    format!("{:?} job with {:?} and {groups:?}", job.kind, job.disruption)
}

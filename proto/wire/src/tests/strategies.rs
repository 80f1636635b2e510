//! Arbitrary and fixed values of the model's types.

use super::mesh;
use crate::outcome::ApplyOutcome;
use crate::session::{AgentMessage, Hello, ServerMessage};
use cluster_state::acl::{AclChange, AclPolicy, AclRecords, AclRole, AclToken, TaskScope};
use cluster_state::store::lock::{LockChange, LockDelay, LockSession, LockedWrite, SessionBehavior};
use cluster_state::*;
use ipnet::IpNet;
use model::alloc::preparation::{Preparation, PreparationState, Replacement};
use model::*;
use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use uuid::Uuid;

fn text() -> impl Strategy<Value = String> {
    "[a-zé$.:/ ]{0,8}"
}

fn word() -> impl Strategy<Value = String> {
    "[a-z]{1,8}"
}

/// Some are of another namespace.
fn job_id(name: String) -> JobId {
    JobId::new(if name.len().is_multiple_of(2) { "default" } else { "dev" }, name)
}

fn texts() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map(word(), text(), 0..3)
}

fn uuid() -> impl Strategy<Value = Uuid> {
    any::<u128>().prop_map(Uuid::from_u128)
}

fn time() -> impl Strategy<Value = Timestamp> {
    any::<u64>().prop_map(Timestamp)
}

fn span() -> impl Strategy<Value = Duration> {
    (any::<u64>(), 0..1_000_000_000u32).prop_map(|(secs, nanos)| Duration::new(secs, nanos))
}

fn net() -> impl Strategy<Value = IpNet> {
    prop_oneof![
        (any::<u32>(), 0..=32u8).prop_map(|(ip, len)| IpNet::new(IpAddr::V4(ip.into()), len).expect("in range")),
        (any::<u128>(), 0..=128u8).prop_map(|(ip, len)| IpNet::new(IpAddr::V6(ip.into()), len).expect("in range")),
    ]
}

fn address() -> impl Strategy<Value = SocketAddr> {
    (any::<IpAddr>(), any::<u16>()).prop_map(|(ip, port)| SocketAddr::new(ip, port))
}

fn operator() -> impl Strategy<Value = Operator> {
    let operators = Operator::ALL.map(|(operator, _)| operator);
    prop::sample::select(
        operators.into_iter().filter(|operator| *operator != Operator::DistinctProperty).collect::<Vec<_>>(),
    )
}

fn constraint() -> impl Strategy<Value = Constraint> {
    (word(), operator(), text()).prop_map(|(attribute, operator, text)| {
        let value = match operator {
            Operator::Regexp => "^a".to_owned(),
            Operator::Version | Operator::Semver => "1.2.3-a".to_owned(),
            Operator::DistinctHosts => "true".to_owned(),
            _ => text,
        };
        Constraint { attribute, operator, value }
    })
}

fn check() -> impl Strategy<Value = Check> {
    let http = word().prop_map(|path| CheckKind::http(&format!("/{path}")));
    let kind = prop_oneof![Just(CheckKind::Tcp), http];
    (word(), kind, 1..1_000_000u64, 1..1_000_000u64).prop_map(|(name, kind, interval, timeout)| {
        Check::named(&name, kind, Duration::from_secs(interval), Duration::from_secs(timeout))
    })
}

/// A service on the port `http`, which [`netlink`] has.
fn service() -> impl Strategy<Value = Service> {
    (word(), vec("[a-z:= ]{0,6}", 0..3), option::of(check()), btree_map(word(), word(), 0..2)).prop_map(
        |(name, tags, check, meta)| Service {
            tags,
            checks: check.into_iter().collect(),
            meta,
            ..Service::named(&name, Some("http"))
        },
    )
}

fn network() -> impl Strategy<Value = Network> {
    let mode = prop_oneof![Just(NetworkMode::Host), Just(NetworkMode::Bridge)];
    let port = (option::of(1..=u16::MAX), option::of(1..=u16::MAX), option::of(word()));
    (mode, port).prop_map(|(mode, (static_port, to, host_network))| {
        Network::of(mode, vec![PortRequest { label: "http".to_owned(), static_port, to, host_network }])
    })
}

fn task() -> impl Strategy<Value = Task> {
    let config =
        (word(), vec(text(), 0..3)).prop_map(|(command, args)| ExecConfig { command, args, ..ExecConfig::default() });
    let driver = (any::<bool>(), config)
        .prop_map(|(raw, config)| if raw { TaskDriver::RawExec(config) } else { TaskDriver::Exec(config) });
    let first = (driver, option::of(word()), texts(), vec(constraint(), 0..2), texts());
    let second = (1..1u64 << 40, 10..1u64 << 40, 1..1u64 << 30, any::<bool>(), vec(service(), 0..2), 1..1000u32);
    (first, second).prop_map(|((driver, user, env, constraints, meta), (cpu, memory, kill, signal, services, logs))| {
        Task {
            env,
            constraints,
            resources: Resources {
                cpu_mhz: cpu,
                memory_mb: memory,
                memory_max_mb: if signal { Resources::MEMORY_UNLIMITED } else { 0 },
                cores: 0,
            },
            kill_timeout: Duration::from_millis(kill),
            kill_signal: signal.then(|| "SIGTERM".to_owned()),
            pre_stop: user.clone().map(|command| Box::new(model::PreStop { args: vec![command.clone()], command })),
            actions: user
                .iter()
                .map(|name| Action { name: name.clone(), command: name.clone(), args: vec![name.clone()] })
                .collect(),
            secrets: user
                .iter()
                .map(|name| TaskSecret { name: name.clone(), provider: SecretProvider::Variables, path: name.clone() })
                .collect(),
            services,
            logs: LogConfig { disabled: logs % 2 == 0, files_max: logs, file_size_mb_max: logs + 1 },
            meta,
            user,
            ..Task::named("task", driver)
        }
    })
}

/// The default policy, or one with another parallelism or minimum healthy time.
fn migration(number: u32) -> MigratePolicy {
    let min_healthy_time = Duration::from_secs(if number.is_multiple_of(5) { 11 } else { 10 });
    MigratePolicy { max_parallel: 1 + number % 3, min_healthy_time, ..MigratePolicy::default() }
}

fn address_pool(name: String) -> model::AddressPool {
    model::AddressPool {
        ranges: ["192.0.2.0/28", "2001:db8::1"].map(|range| range.parse().unwrap()).into(),
        route_table: name.len().is_multiple_of(2).then_some(200),
        nodes: vec!["edge-*".into()],
        node_meta: [("rack".into(), "7".into())].into(),
        namespaces: vec!["shop".into()],
        ingress: [[192, 0, 2, 1].into()].into(),
        name,
    }
}

fn addresses() -> model::Addresses {
    model::Addresses {
        pools: [("lan".into(), address_pool("lan".into()))].into(),
        assigned: [([192, 0, 2, 2].into(), ["web".into()].into())].into(),
    }
}

fn left_node(name: String) -> cluster_state::LeftNode {
    let address = [192, 0, 2, 1].into();
    cluster_state::LeftNode { name, address, datacenter: "dc1".into(), consul_id: "7".into(), left_at: Timestamp(9) }
}

fn scaling(count: u32) -> Scaling {
    let policy = r#"{"check":[{"cpu":[{"target":70.5}]}],"cooldown":"1m"}"#.to_owned();
    Scaling { min: count / 2, max: count, enabled: count.is_multiple_of(2), policy, keeps_count: false, auto: None }
}

fn scaling_event() -> impl Strategy<Value = ScalingEvent> {
    (word(), option::of(any::<u32>()), any::<(u32, bool, u64)>(), text(), option::of(uuid())).prop_map(
        |(group, count, (previous_count, is_error, at), message, eval)| ScalingEvent {
            group,
            count,
            previous_count,
            meta: message.clone(),
            message,
            is_error,
            eval_id: eval.map(EvalId),
            at: Timestamp(at),
            index: Index(at),
        },
    )
}

fn group() -> impl Strategy<Value = TaskGroup> {
    let mode = prop_oneof![Just(RestartMode::Fail), Just(RestartMode::Delay)];
    let restart = (0..10u32, 100..1000u64, 0..10u64, mode).prop_map(|(attempts, interval, delay, mode)| {
        RestartPolicy { attempts, interval: Duration::from_secs(interval), delay: Duration::from_secs(delay), mode }
    });
    (0..50_000u32, vec(constraint(), 0..2), restart, network(), vec(service(), 0..2), task(), texts(), 10..1u64 << 40)
        .prop_map(|(count, constraints, restart, network, services, task, meta, disk_mb)| TaskGroup {
            count,
            constraints,
            restart,
            network: Some(network),
            services,
            tasks: vec![task],
            meta,
            disk_mb,
            update: Some(policy(count)),
            migrate: migration(count),
            scaling: count.is_multiple_of(3).then(|| scaling(count)),
            ..TaskGroup::named("group")
        })
}

fn job_source(text: &str) -> model::JobSource {
    let text = text.to_owned();
    let format = "hcl2".to_owned();
    let variable_files = "a = 1\n".to_owned();
    model::JobSource { variables: [("b".to_owned(), text.clone())].into(), text, format, variable_files }
}

/// A job that the parsers would accept, with the value of `distinct_hosts` written out.
pub(super) fn valid_job() -> impl Strategy<Value = Job> {
    (word(), 1..=100u8, vec(constraint(), 0..2), texts(), group(), any::<(u64, bool)>(), time()).prop_map(
        |(id, priority, constraints, meta, mut group, (version, stopped), submitted_at)| {
            group.deduplicate_check_names();
            let mut job = Job {
                priority,
                constraints,
                meta,
                groups: vec![group],
                version,
                stopped,
                stable: version.is_multiple_of(2),
                all_at_once: version.is_multiple_of(3),
                submitted_at,
                source: version.is_multiple_of(5).then(|| Arc::new(job_source(&id))),
                ..Job { id: job_id(id.clone()), ..Job::named(&id) }
            };
            for constraint in job.constraints.iter_mut().filter(|one| one.operator != Operator::DistinctHosts) {
                constraint.value.push('x');
            }
            job
        },
    )
}

fn health() -> impl Strategy<Value = Health> {
    prop_oneof![Just(Health::Passing), Just(Health::Warning), Just(Health::Critical)]
}

fn client() -> impl Strategy<Value = ClientStatus> {
    use ClientStatus::*;
    prop_oneof![Just(Pending), Just(Running), Just(Complete), Just(Failed), Just(Lost)]
}

fn task_state() -> impl Strategy<Value = TaskState> {
    let phase = prop_oneof![Just(TaskPhase::Pending), Just(TaskPhase::Running), Just(TaskPhase::Dead)];
    let exit = any::<(i32, i32, bool)>();
    let exit = exit.prop_map(|(code, signal, out_of_memory)| TaskExit { code, signal, out_of_memory });
    let event = (time(), word(), text(), option::of(exit));
    let event = event.prop_map(|(at, kind, message, exit)| TaskEvent { at, kind, message, exit });
    (phase, any::<(bool, u32)>(), time(), time(), time(), vec(event, 0..3)).prop_map(
        |(phase, (failed, restarts), last_restart, started_at, finished_at, events)| TaskState {
            address: failed.then(|| restarts.into()),
            phase,
            failed,
            restarts,
            oom_kills: restarts / 2,
            last_restart,
            started_at,
            finished_at,
            leaving: failed,
            findings: restarts.is_multiple_of(3).then(|| {
                Box::new(model::Findings {
                    listeners: vec!["0.0.0.0:80".parse().unwrap(), "[::]:80".parse().unwrap()],
                    is_throttled: failed,
                    denied_egress: failed.then(|| "192.0.2.1:443".parse().unwrap()),
                    missing_keys: "no key".to_owned(),
                    stalled_port: failed.then_some(80),
                    awaited_port: (restarts == 7).then_some(81),
                    listening_since: started_at,
                    udp_ports: vec![80],
                    keep_alive_ports: vec![8080],
                    full_volume: if failed { "data" } else { "" }.to_owned(),
                    killed_processes: restarts,
                    has_image_volumes: restarts == 7,
                    has_written_image_volumes: restarts == 7,
                })
            }),
            reload: failed.then(|| {
                let job_version = restarts.is_multiple_of(2).then_some(7);
                Box::new(model::alloc::reload::Reload { count: restarts, job_version, verified_at: started_at })
            }),
            pending_restart: restarts.is_multiple_of(2).then(|| {
                let kind = {
                    use model::RestartKind::{Allocation, Reload, Reschedule, Task};
                    [Reload, Task, Allocation, Reschedule][restarts as usize / 2 % 4]
                };
                Box::new(model::PendingRestart { kind, reason: "changed".to_owned(), deadline: last_restart })
            }),
            events,
        },
    )
}

fn update() -> impl Strategy<Value = AllocUpdate> {
    let check =
        (health(), text(), time()).prop_map(|(health, output, changed_at)| CheckState { health, output, changed_at });
    let states = btree_map(word(), task_state(), 0..2);
    (uuid(), client(), text(), states, option::of(any::<IpAddr>()), btree_map(word(), check, 0..2)).prop_map(
        |(id, client, client_description, task_states, address, checks)| AllocUpdate {
            alloc_id: AllocId(id),
            client,
            client_description,
            task_states: task_states.into_iter().collect(),
            address,
            checks: checks.into_iter().collect(),
        },
    )
}

fn alloc() -> impl Strategy<Value = Allocation> {
    let port = (word(), any::<(u16, u16, Option<IpAddr>)>())
        .prop_map(|(label, (host_port, to, address))| AllocatedPort { label, host_port, to, address });
    let desired = prop_oneof![Just(DesiredStatus::Run), Just(DesiredStatus::Stop)];
    let ids = (uuid(), uuid(), option::of(uuid()));
    (ids, update(), valid_job(), vec(port, 0..2), desired, any::<(u32, u32, u64, u64, u64, u64)>(), text()).prop_map(
        |((eval, node, previous), update, job, ports, desired, numbers, description)| Allocation {
            id: update.alloc_id,
            has_served: numbers.0.is_multiple_of(3),
            preparation: numbers.0.is_multiple_of(2).then(|| {
                Box::new(Preparation {
                    target: replacement(),
                    state: PreparationState::Failed,
                    error: "no image".to_owned(),
                    changed_at: Timestamp(7),
                })
            }),
            restart_permit: numbers.0.is_multiple_of(3).then_some(numbers.1),
            has_unconfirmed_update: numbers.1.is_multiple_of(3),
            eval_id: EvalId(eval),
            node_id: NodeId(node),
            node_name: "n1".to_owned(),
            job: Arc::new(job),
            group: "group".to_owned(),
            slot: numbers.0,
            ports,
            grants: (numbers.1 % 2 == 1).then(|| Box::new(fixed_grants())),
            previous: previous.map(AllocId),
            reschedules: numbers.1,
            no_shutdown_delay: numbers.1.is_multiple_of(2),
            desired,
            desired_description: description,
            client: update.client,
            client_description: update.client_description,
            task_states: update.task_states,
            address: update.address,
            checks: update.checks,
            deployment: (numbers.0 % 2 == 0).then(|| AllocDeployment {
                id: DeploymentId(node),
                healthy: [None, Some(true), Some(false)][(numbers.1 % 3) as usize],
                changed_at: Timestamp(numbers.3),
                canary: numbers.1 % 2 == 0,
            }),
            metrics: numbers.0.is_multiple_of(3).then(|| Arc::new(some_metrics(numbers.1, node))),
            created_at: Timestamp(numbers.2),
            modified_at: Timestamp(numbers.3),
            created_at_index: Index(numbers.4),
            modified_at_index: Index(numbers.5),
        },
    )
}

fn some_metrics(number: u32, node: Uuid) -> PlacementMetrics {
    let counts = || BTreeMap::from([("a".to_owned(), number)]);
    let nodes = NodeCounts {
        evaluated: number,
        filtered: 1,
        exhausted: 2,
        classes_filtered: counts(),
        constraints_filtered: counts(),
        classes_exhausted: counts(),
        dimensions_exhausted: counts(),
    };
    let parts = ScorePart::ALL.map(|part| (part, ScoreValue(number as i32)));
    PlacementMetrics { nodes, scores: vec![NodeScore { node_id: NodeId(node), parts: parts.into() }] }
}

fn failure() -> impl Strategy<Value = PlacementFailure> {
    (any::<(u32, u32, u32, u32)>(), btree_map(text(), any::<u32>(), 0..2), btree_map(text(), any::<u32>(), 0..2))
        .prop_map(|(numbers, constraints_filtered, dimensions_exhausted)| PlacementFailure {
            nodes: NodeCounts {
                evaluated: numbers.0,
                filtered: numbers.1,
                exhausted: numbers.2,
                classes_filtered: dimensions_exhausted.clone(),
                classes_exhausted: constraints_filtered.clone(),
                constraints_filtered,
                dimensions_exhausted,
            },
            coalesced: numbers.3,
            over_quota: numbers
                .0
                .is_multiple_of(2)
                .then(|| OverQuota { quota: "q".to_owned(), limits: vec!["cpu".to_owned()] }),
        })
}

fn eval_status() -> impl Strategy<Value = EvalStatus> {
    use EvalStatus::*;
    prop_oneof![Just(Pending), Just(Blocked), Just(Complete), Just(Failed), Just(Canceled)]
}

fn eval() -> impl Strategy<Value = Evaluation> {
    use EvalTrigger::*;
    let trigger = prop_oneof![Just(JobRegister), Just(AllocUpdate), Just(PeriodicJob), Just(FailedFollowUp)];
    let failures = (btree_map(word(), failure(), 0..2), btree_map(word(), any::<u32>(), 0..2));
    (uuid(), word(), any::<u8>(), trigger, eval_status(), text(), any::<[u64; 6]>(), failures).prop_map(
        |(id, job, priority, trigger, status, status_description, numbers, (failures, queued))| Evaluation {
            id: EvalId(id),
            job_id: job_id(job),
            priority,
            trigger,
            status,
            status_description,
            wait_until: Timestamp(numbers[0]),
            failures,
            queued,
            rebalance_allocs: Vec::new(),
            force_reschedule: numbers[0].is_multiple_of(2),
            node_id: numbers[0].is_multiple_of(3).then(|| NodeId(uuid::Uuid::from_u128(7))),
            previous: numbers[0].is_multiple_of(5).then(|| EvalId(uuid::Uuid::from_u128(8))),
            snapshot_index: Index(numbers[5]),
            created_at: Timestamp(numbers[1]),
            modified_at: Timestamp(numbers[2]),
            created_at_index: Index(numbers[3]),
            modified_at_index: Index(numbers[4]),
        },
    )
}

fn policy(number: u32) -> UpdatePolicy {
    let seconds = |n: u32| Duration::from_secs(u64::from(n % 100) + 1);
    UpdatePolicy {
        max_parallel: number % 5 + 1,
        limit_explicit: [None, Some(false), Some(true)][(number % 3) as usize],
        health_check: HealthCheck::ALL[(number % 3) as usize],
        min_healthy_time: seconds(number),
        healthy_deadline: seconds(number) * 2,
        progress_deadline: seconds(number) * 3,
        canary: number % 4,
        auto_revert: number.is_multiple_of(3),
        auto_promote: !number.is_multiple_of(4),
        stagger: seconds(number),
        order: UpdateOrder::ALL[(number / 2 % 2) as usize],
        resize: number.is_multiple_of(5),
        // Valid only with certain services; `nomad_json` has a job with one.
        analysis: None,
    }
}

fn deployment(number: u64) -> Deployment {
    let group = DeploymentGroup {
        auto_revert: number.is_multiple_of(2),
        auto_promote: number.is_multiple_of(3),
        progress_deadline: Duration::from_secs(number % 1000),
        require_progress_by: Timestamp(number),
        promoted: number.is_multiple_of(5),
        desired_canaries: (number % 7) as u32,
        desired_total: (number % 11) as u32,
        placed_canaries: vec![AllocId(id(u128::from(number)))],
        placed: 1,
        healthy: 2,
        unhealthy: 3,
    };
    Deployment {
        id: DeploymentId(id(u128::from(number))),
        job_id: JobId::in_default("web"),
        job_version: number,
        job_indices: JobIndices { created: Index(4), modified: Index(number), job_modified: Index(5) },
        status: DeploymentStatus::Paused,
        is_multiregion: false,
        status_description: "because".to_owned(),
        groups: BTreeMap::from([("web".to_owned(), group)]),
        created_at: Timestamp(number),
        modified_at: Timestamp(1),
        created_at_index: Index(2),
        modified_at_index: Index(3),
    }
}

fn eligibility(eligible: bool) -> Eligibility {
    if eligible { Eligibility::Eligible } else { Eligibility::Ineligible }
}

fn plan() -> impl Strategy<Value = Plan> {
    let stop = (uuid(), text(), option::of(client())).prop_map(|(id, reason, client)| PlannedStop {
        alloc_id: AllocId(id),
        reason,
        client,
    });
    let lists = (vec(stop, 0..2), vec(alloc(), 0..3), vec(uuid(), 0..2));
    (uuid(), word(), any::<u64>(), lists, btree_map(word(), failure(), 0..2), option::of(time())).prop_map(
        |(eval, job, index, (stops, placements, in_place), failures, follow_up_at)| Plan {
            eval_id: EvalId(eval),
            job_id: job_id(job),
            snapshot_index: Index(index),
            is_partial: index % 2 == 1,
            preemption_evals: Vec::new(),
            stops,
            placements,
            preparations: in_place
                .iter()
                .map(|id| cluster_state::PlannedPreparation { alloc_id: AllocId(*id), target: replacement() })
                .collect(),
            restarts: in_place.iter().copied().rev().map(AllocId).collect(),
            in_place: in_place.into_iter().map(AllocId).collect(),
            queued: failures.keys().map(|group| (group.clone(), 7)).collect(),
            failures,
            deployment: follow_up_at.map(|_| deployment(index)),
            follow_up_at,
        },
    )
}

/// Turns placements into ones that the scheduler could make. The first two share their job.
fn with_fresh_placements(mut plan: Plan) -> Plan {
    let shared = plan.placements.first().map(|alloc| alloc.job.clone());
    for (position, alloc) in plan.placements.iter_mut().enumerate() {
        *alloc = Allocation {
            eval_id: plan.eval_id,
            node_name: String::new(),
            job: shared.clone().filter(|_| position < 2).unwrap_or_else(|| alloc.job.clone()),
            desired: DesiredStatus::Run,
            desired_description: String::new(),
            no_shutdown_delay: false,
            client: ClientStatus::Pending,
            client_description: String::new(),
            task_states: ByName::default(),
            address: None,
            checks: ByName::default(),
            modified_at: alloc.created_at,
            created_at_index: Index(0),
            modified_at_index: Index(0),
            ..alloc.clone()
        };
    }
    plan
}

fn verdict() -> impl Strategy<Value = NodeStatusChange> {
    (uuid(), any::<u64>(), node_status(), text()).prop_map(|(id, epoch, status, reason)| NodeStatusChange {
        id: NodeId(id),
        epoch: Epoch(epoch),
        status,
        reason,
    })
}

fn node_status() -> impl Strategy<Value = NodeStatus> {
    use NodeStatus::*;
    prop_oneof![Just(Initializing), Just(Ready), Just(Suspect), Just(Disconnected), Just(Down)]
}

fn node() -> impl Strategy<Value = Node> {
    let driver = (any::<(bool, bool)>(), text()).prop_map(|((detected, healthy), description)| DriverStatus {
        detected,
        healthy,
        description,
    });
    let places = (any::<IpAddr>(), vec(net(), 0..3));
    (uuid(), word(), places, texts(), btree_map(word(), driver, 0..2), node_status(), any::<(bool, [u64; 7])>())
        .prop_map(|(id, name, (address, blocks), attributes, drivers, status, (eligible, numbers))| Node {
            id: NodeId(id),
            datacenter: name.clone(),
            pool: "default".to_owned(),
            class: String::new(),
            version: name.clone(),
            name,
            address,
            meta: attributes.clone(),
            attributes,
            resources: NodeResources { cpu_mhz: numbers[0], memory_mb: numbers[1], disk_mb: numbers[2] },
            inventory: if eligible { fixed_inventory() } else { Inventory::default() },
            drivers,
            status,
            eligibility: eligibility(eligible),
            drain: eligible.then_some(Drain {
                started_at: Timestamp(numbers[0]),
                deadline: Timestamp(numbers[1]),
                ignore_system: eligible,
            }),
            pressure: pressure(numbers[4]),
            events: vec![model::NodeEvent {
                resource: model::PressureKind::ALL.get(numbers[4] as usize % 6).copied(),
                kind: if eligible { model::NodeEventKind::DrainSet } else { model::NodeEventKind::BackupProblem },
                message: "x".repeat(numbers[4] as usize % 3),
                at: Timestamp(numbers[0]),
                index: Index(numbers[1]),
            }],
            last_drain: numbers[5].is_multiple_of(2).then(|| {
                Box::new(LastDrain {
                    started_at: Timestamp(numbers[0]),
                    updated_at: Timestamp(numbers[1]),
                    status: [DrainStatus::Draining, DrainStatus::Complete, DrainStatus::Canceled]
                        [numbers[1] as usize % 3],
                    meta: BTreeMap::from([("message".to_owned(), "new kernel".to_owned())]),
                    authors: Default::default(),
                    is_superseded: numbers[0].is_multiple_of(2),
                })
            }),
            epoch: Epoch(numbers[3]),
            blocks,
            status_changed_at: Timestamp(numbers[4]),
            created_at_index: Index(numbers[5]),
            modified_at_index: Index(numbers[6]),
        })
}

fn role() -> impl Strategy<Value = Role> {
    prop_oneof![Just(Role::Server), Just(Role::Agent), Just(Role::Region)]
}

fn token() -> impl Strategy<Value = JoinToken> {
    let parts = (any::<[u8; 32]>(), role(), any::<u32>(), time(), any::<Option<[u8; 32]>>());
    parts.prop_map(|(digest, role, uses_left, expires_at, last_user)| JoinToken {
        digest,
        role,
        uses_left,
        expires_at,
        last_user,
    })
}

fn server() -> impl Strategy<Value = ServerRecord> {
    (any::<u64>(), word(), address()).prop_map(|(id, name, rpc_address)| ServerRecord {
        id: ServerId(id),
        name,
        rpc_address,
    })
}

fn authority() -> impl Strategy<Value = CertificateAuthority> {
    (vec(any::<u8>(), 0..40), vec(any::<u8>(), 0..40))
        .prop_map(|(certificate_der, sealed_key)| CertificateAuthority { certificate_der, sealed_key })
}

fn command() -> impl Strategy<Value = Command> {
    let evals = || vec(eval(), 0..2);
    prop_oneof![
        (authority(), net(), net()).prop_map(|(authority, alloc_range, vip_range)| Command::Bootstrap {
            authority,
            alloc_range,
            vip_range,
        }),
        server().prop_map(Command::UpsertServer),
        any::<u64>().prop_map(|id| Command::RemoveServer { id: ServerId(id) }),
        token().prop_map(Command::CreateToken),
        (any::<[u8; 32]>(), role(), text(), any::<Option<[u8; 32]>>())
            .prop_map(|(digest, role, name, user)| Command::UseToken { digest, role, name, user }),
        node().prop_map(|node| Command::RegisterNode(Box::new(node))),
        (uuid(), any::<u64>(), node_status(), evals()).prop_map(|(id, epoch, status, evals)| Command::SetNodeStatus {
            node_id: NodeId(id),
            epoch: Epoch(epoch),
            status,
            evals,
        }),
        (valid_job(), eval(), option::of(any::<u64>())).prop_map(|(job, eval, index)| Command::RegisterJob {
            job: Box::new(job),
            eval,
            enforce_index: index.map(Index),
        }),
        (uuid(), (any::<bool>(), 0..9u64, any::<bool>()), evals()).prop_map(
            |(id, (eligible, deadline, ignore_system), evals)| {
                let node_id = NodeId(id);
                let eligibility = eligibility(eligible);
                match deadline {
                    0 => Command::SetNodeEligibility { node_id, eligibility, evals },
                    1 => Command::StopAllocs { alloc_ids: vec![AllocId(id)], evals },
                    2 => Command::CollectGarbage(Box::new(garbage(id))),
                    3 => Command::PurgeNode { node_id: NodeId(id), evals },
                    4 if !evals.is_empty() => {
                        let job = cluster_state::StopTarget::Job { purge: ignore_system };
                        let target = if eligible { job } else { cluster_state::StopTarget::Alloc(AllocId(id)) };
                        Command::StopWithoutDelay { target, eval: evals[0].clone() }
                    }
                    deadline => {
                        let deadline = Timestamp(deadline);
                        let drain = (!deadline.0.is_multiple_of(3)).then_some(Drain {
                            started_at: deadline,
                            deadline,
                            ignore_system,
                        });
                        let meta = BTreeMap::from([("message".to_owned(), "new kernel".to_owned())]);
                        Command::SetNodeDrain { node_id, drain, eligibility, meta, evals }
                    }
                }
            }
        ),
        (uuid(), vec(uuid(), 0..3), option::of(text()), any::<bool>(), eval()).prop_map(
            |(id, ids, text, revert, eval)| {
                let update = DeploymentUpdate {
                    healthy: ids.iter().copied().map(AllocId).collect(),
                    promote: text.iter().cloned().collect(),
                    status: text.is_some().then_some(DeploymentStatus::Failed),
                    status_description: text.unwrap_or_default(),
                    revert,
                    ..DeploymentUpdate::of(DeploymentId(id))
                };
                Command::UpdateDeployment { update, eval }
            }
        ),
        (valid_job(), word(), any::<[u64; 2]>(), eval()).prop_map(|(job, id, [launch, version], eval)| {
            let child = Box::new(job);
            let job_id = job_id(id);
            match version % 4 {
                0 => Command::DispatchJob { child, eval },
                1 => {
                    let child = (launch % 2 == 0).then_some(child);
                    Command::LaunchPeriodic { parent: job_id, launch: Timestamp(launch), child, eval }
                }
                2 => Command::MarkStable { job_id, version, stable: launch % 2 == 0 },
                _ => Command::RestartJob { job_id, eval },
            }
        }),
        node().prop_map(|node| Command::ReturnNode { running: vec![AllocId(node.id.0)], node: Box::new(node) }),
        (word(), scaling_event(), eval()).prop_map(|(id, event, eval)| Command::ScaleJob {
            enforce_index: event.count.map(|count| Index(count.into())),
            job_id: JobId::in_default(id),
            event,
            eval
        }),
        (word(), any::<bool>(), eval()).prop_map(|(id, purge, eval)| Command::DeregisterJob {
            job_id: job_id(id),
            purge,
            eval,
        }),
        (plan(), option::of(eval()), any::<bool>()).prop_map(|(plan, follow_up, fresh)| {
            let plan = Box::new(if fresh { with_fresh_placements(plan) } else { plan });
            Command::ApplyPlan { plan, follow_up }
        }),
        (valid_job(), eval(), option::of(any::<u64>()), plan()).prop_map(|(job, eval, index, plan)| {
            let job = Box::new(job);
            let plan = Box::new(with_fresh_placements(plan));
            Command::PlaceJob { job, eval, enforce_index: index.map(Index), plan }
        }),
        (uuid(), any::<u64>(), vec(update(), 0..3), evals()).prop_map(|(id, epoch, updates, evals)| {
            Command::UpdateAllocs { node_id: NodeId(id), epoch: Epoch(epoch), updates, evals }
        }),
        evals().prop_map(Command::UpsertEvals),
        any::<u32>().prop_map(|level| Command::SetFeatureLevel { level }),
        (uuid(), any::<u64>(), node_status(), text(), evals()).prop_map(|(id, epoch, status, reason, evals)| {
            Command::SetNodeStatusWithReason { node_id: NodeId(id), epoch: Epoch(epoch), status, reason, evals }
        }),
        (vec(verdict(), 0..3), evals())
            .prop_map(|(verdicts, evals)| Command::SetNodeStatuses { changes: verdicts, evals }),
        kv_change().prop_map(Command::ChangeKv),
        lock_change().prop_map(Command::ChangeLock),
        vec(key_step(), 0..4).prop_map(Command::Transaction),
        variable_change().prop_map(Command::ChangeVariable),
        (any::<[u64; 6]>(), option::of(any::<u64>()))
            .prop_map(|(numbers, cas)| Command::SetAutopilot { autopilot: autopilot(numbers), cas: cas.map(Index) }),
        (any::<u32>(), option::of(any::<u64>())).prop_map(|(number, cas)| Command::SetScheduler {
            settings: scheduler_settings(number),
            cas: cas.map(Index)
        }),
        (word(), any::<bool>(), any::<u64>()).prop_map(|(name, set, number)| {
            Command::ChangePool(if set { PoolChange::Set(pool(number)) } else { PoolChange::Delete { name } })
        }),
        (word(), any::<bool>(), any::<u64>()).prop_map(|(name, set, number)| {
            Command::ChangeQuota(if set { QuotaChange::Set(quota(number)) } else { QuotaChange::Delete { name } })
        }),
        (any::<u64>(), any::<bool>()).prop_map(|(number, set)| {
            let Intention { source, destination, .. } = intention(number);
            Command::ChangeIntention(if set {
                IntentionChange::Set(intention(number))
            } else {
                IntentionChange::Delete { source, destination }
            })
        }),
        any::<u64>().prop_map(|number| Command::ChangeMesh(mesh::change(number))),
        any::<u64>().prop_map(|number| Command::ChangeImports(Box::new(super::federation::change(number)))),
        any::<u64>().prop_map(|number| Command::SetAuditCheckpoint(audit_checkpoint(number))),
        word().prop_map(|name| Command::RecordLeftNode(left_node(name))),
        (word(), scaling_event(), eval()).prop_map(|(id, event, eval)| Command::Autoscale {
            job_id: JobId::from_text(id),
            version: 3,
            event,
            eval
        }),
        word().prop_map(|name| Command::ForgetLeftNode { name }),
        word().prop_map(|name| Command::SetAddressPool(address_pool(name))),
        word().prop_map(|name| Command::DeleteAddressPool { name }),
        (routing(), vec(alloc(), 0..2), vec(eval(), 0..2)).prop_map(|(routing, allocs, evals)| {
            let adoption = cluster_state::Adoption {
                node_id: NodeId::from_random(1),
                nodes: routing.nodes.iter().map(|node| RoutedNode::clone(node)).collect(),
                vips: routing.services.values().map(|service| (service.name.clone(), service.vip)).collect(),
                pool_addresses: routing.addresses.assigned.clone(),
                ended: allocs.iter().map(|alloc| alloc.id).collect(),
                allocs,
            };
            Command::Adopt { adoption: Box::new(adoption), evals }
        }),
        text().prop_map(|message| Command::RecordRepair { node_id: NodeId::from_random(1), message }),
        text().prop_map(|message| Command::RecordDaemonCrash { node_id: NodeId::from_random(1), message }),
        any::<[u8; 32]>().prop_map(|digest| Command::RevokeToken { digest }),
        any::<u64>()
            .prop_map(|number| Command::SetNodePressure(vec![(NodeId::from_random(number.into()), pressure(number))])),
        any::<u64>().prop_map(|number| {
            let intention = intention_with_permissions(number);
            Command::ChangeConfig(mesh::config_change(number, IntentionChange::Set(intention)))
        }),
        (any::<u64>(), 0..5u8).prop_map(|(number, kind)| {
            Command::ChangeLink(match kind {
                0 => LinkChange::Add(link(number)),
                1 => LinkChange::Update(link(number)),
                2 => LinkChange::Revoke(link(number).region),
                3 => LinkChange::Forget(link(number).region),
                _ => LinkChange::Remove(link(number).id),
            })
        }),
        (any::<u64>(), evals())
            .prop_map(|(number, evals)| Command::ChangeVolume { change: volume_change(number), evals }),
        (0..6u8, any::<u16>()).prop_map(|(kind, number)| {
            let external = external(number);
            Command::ChangeExternal(match kind {
                0 => ExternalChange::Register(external),
                1 => ExternalChange::Deregister { id: external.id() },
                2 => ExternalChange::SetNode(external_node(number)),
                3 => ExternalChange::RemoveNode { name: external_node(number).name },
                4 => ExternalChange::SetCheck(external_check(number)),
                _ => ExternalChange::RemoveCheck { node: "legacy".to_owned(), id: format!("c{number}") },
            })
        }),
        any::<u64>().prop_map(|number| Command::SetNodeServices {
            node_id: NodeId(id(5)),
            epoch: Epoch(number),
            services: (0..number % 3).map(node_service).collect(),
            checks: (0..number % 2).map(node_check).collect(),
        }),
        any::<u64>().prop_map(|number| Command::ChangeNodeServices {
            node_id: NodeId(id(5)),
            epoch: Epoch(number),
            changes: registration_changes(number),
        }),
        any::<u64>().prop_map(|number| Command::ChangeAcl(access_change(number))),
        any::<u64>().prop_map(|number| Command::FireEvent(user_event(number))),
        any::<u64>().prop_map(|number| {
            Command::ChangeQuery(if number.is_multiple_of(3) {
                QueryChange::Delete { id: query(number).id }
            } else {
                QueryChange::Set(Box::new(query(number)))
            })
        }),
        (word(), any::<bool>(), any::<u64>()).prop_map(|(name, set, number)| {
            Command::ChangeNamespace(if set {
                NamespaceChange::Set(Box::new(namespace(number)))
            } else {
                NamespaceChange::Delete { name }
            })
        }),
        any::<u64>()
            .prop_map(|number| { Command::ChangeQuota(QuotaChange::Set(quota(number))).with_cas(Some(Index(number))) }),
        any::<u64>().prop_map(|number| Command::ChangeCa(authority_change(number))),
        (any::<u64>(), any::<u32>(), vec(any::<u8>(), 0..9)).prop_map(|(restore_id, number, chunk)| {
            Command::ChunkedRestore(match number % 3 {
                0 => RestoreStep::AddChunk { restore_id, number, chunk },
                1 => RestoreStep::Commit {
                    restore_id,
                    chunks: number,
                    first_eval: EvalId(id(u128::from(restore_id))),
                    scope: cluster_state::RestoreScope::Everything,
                },
                _ => RestoreStep::Abort { restore_id },
            })
        }),
        any::<u64>().prop_map(|number| {
            Command::ChangeSigningKeys(match number % 2 {
                0 => SigningKeyChange::Add { key: signing_key(number), replaced: Some("a".to_owned()) },
                _ => SigningKeyChange::Remove { ids: vec!["a".to_owned()] },
            })
        }),
        prop::sample::select(crate::convert::cluster::consul_acl::tests::changes()).prop_map(Command::ChangeAcl),
        prop::sample::select(crate::convert::cluster::sso::tests::changes()).prop_map(Command::ChangeAcl),
        (any::<u128>(), vec(eval(), 0..2)).prop_map(|(number, evals)| volume_data_command(number, evals)),
        any::<u128>().prop_map(|number| {
            let volume = fixed_host_volume(number);
            Command::ChangeHostVolume(match number % 4 {
                0 => cluster_state::HostVolumeChange::Add(Box::new(volume)),
                1 => cluster_state::HostVolumeChange::Update { id: volume.id, spec: Box::new(volume.spec) },
                2 => cluster_state::HostVolumeChange::BeginDelete { id: volume.id },
                _ => cluster_state::HostVolumeChange::Remove { id: volume.id },
            })
        }),
        (any::<Option<u64>>(), text(), any::<bool>()).prop_map(|(version, name, applies)| {
            let apply =
                cluster_state::TagChange::Apply { version, name: name.clone(), description: "tested".to_owned() };
            let change = if applies { apply } else { cluster_state::TagChange::Unset { name } };
            Command::TagJobVersion { job_id: JobId::in_default("web"), change }
        }),
        any::<[u128; 2]>().prop_map(|[one, other]| Command::DeleteEvals {
            ids: vec![EvalId(id(one))],
            unblock: vec![EvalId(id(other))]
        }),
    ]
}

fn signing_key(number: u64) -> SigningKey {
    SigningKey {
        id: number.to_string(),
        modulus: vec![1; 3],
        sealed_key: vec![2; 3],
        created_at: Timestamp(number),
        created_at_index: Index(number),
    }
}

fn authority_change(number: u64) -> CaChange {
    let announced_at = Index(number);
    match number % 3 {
        0 => CaChange::Announce { next: numbered_authority(number), cross_certificate_der: vec![3; 3] },
        1 => CaChange::Advance { announced_at, stage: rotation_stage(number / 3) },
        _ if number.is_multiple_of(2) => CaChange::RetirePredecessor,
        _ => CaChange::Retire { announced_at },
    }
}

fn ca_state(number: u64) -> CaState {
    let rotation = CaRotation {
        next: numbered_authority(number),
        cross_certificate_der: vec![4; 2],
        stage: rotation_stage(number / 4),
        announced_at: Index(number),
    };
    CaState {
        successor: number.is_multiple_of(2).then(|| numbered_authority(number / 2)),
        rotation: (number % 4 > 1).then_some(rotation),
        predecessor: (!number.is_multiple_of(3)).then(|| cluster_state::Predecessor {
            first_certificate_der: vec![5; 3],
            authorities: vec![numbered_authority(number / 3)],
            trusted_until: Timestamp(number),
            snapshot_index: Index(number / 2),
            restored_at: Index(number / 5),
            is_own_log: number > 1000,
        }),
    }
}

fn rotation_stage(number: u64) -> RotationStage {
    match number % 3 {
        0 => RotationStage::Announced,
        1 => RotationStage::Issuing,
        _ => RotationStage::Settled { old_until: Timestamp(number) },
    }
}

fn numbered_authority(number: u64) -> CertificateAuthority {
    CertificateAuthority { certificate_der: number.to_be_bytes().to_vec(), sealed_key: vec![1, 2] }
}

fn kv_change() -> impl Strategy<Value = KvChange> {
    (text(), vec(any::<u8>(), 0..40), any::<u64>(), option::of(any::<u64>()), 0..3).prop_map(
        |(key, value, flags, cas, kind)| {
            let cas = cas.map(Index);
            match kind {
                0 => KvChange::Set { key, value, flags, cas },
                1 => KvChange::Delete { key, cas },
                _ => KvChange::DeletePrefix { prefix: key },
            }
        },
    )
}

fn key_step() -> impl Strategy<Value = TxnOp> {
    (kv_change(), text(), any::<u64>(), 0..13).prop_map(|(change, key, number, kind)| {
        let external = |step| TxnOp::External(Box::new(step));
        let node = "legacy".to_owned();
        let session = LockSessionId(id(u128::from(number)));
        let write = LockedWrite { key: key.clone(), value: vec![7; 3], flags: number, session };
        match kind {
            0 => TxnOp::Change(change),
            1 => TxnOp::Acquire(write),
            2 => TxnOp::Release(write),
            3 => TxnOp::Read { key, must_exist: true },
            4 => TxnOp::Read { key, must_exist: false },
            5 => TxnOp::ReadPrefix { prefix: key },
            6 => TxnOp::CheckIndex { key, index: Index(number) },
            7 => TxnOp::CheckSession { key, session },
            8 => TxnOp::CheckAbsent { key },
            9 => external(ExternalOp::Get(ExternalId::Node { name: node })),
            10 => external(ExternalOp::Get(ExternalId::Service { node, id: key })),
            11 => external(ExternalOp::Get(ExternalId::Check { node, id: key })),
            _ => {
                let change = ExternalChange::RemoveNode { name: node };
                let cas = Some(Index(number));
                external(ExternalOp::Change { change, cas })
            }
        }
    })
}

fn lock_change() -> impl Strategy<Value = LockChange> {
    (text(), any::<u64>(), any::<bool>(), 0..6).prop_map(|(key, number, flag, kind)| {
        let session = LockSessionId(id(u128::from(number)));
        let write = LockedWrite { key: key.clone(), value: vec![7; 3], flags: number, session };
        match kind {
            0 => LockChange::Create(lock_session(number)),
            1 => LockChange::Renew { id: session },
            2 => LockChange::Destroy { id: session, renewed_at: flag.then_some(Index(number)) },
            3 => LockChange::Acquire(write),
            4 => LockChange::Release(write),
            _ => LockChange::ExpireDelays(vec![(key, Index(number))]),
        }
    })
}

fn lock_session(number: u64) -> LockSession {
    let is_even = number.is_multiple_of(2);
    LockSession {
        id: LockSessionId(id(u128::from(number))),
        name: format!("s{number}"),
        node_id: is_even.then(|| NodeId(id(3))),
        survives_node: number.is_multiple_of(4),
        checks: (0..number % 3).map(|check| format!("service:{check}")).collect(),
        ttl: (!is_even).then(|| Duration::from_millis(number % 100_000)),
        lock_delay: Duration::from_secs(number % 60),
        behavior: if is_even { SessionBehavior::Delete } else { SessionBehavior::Release },
        created_at_index: Index(number),
        renewed_at_index: Index(number / 2),
        details: cluster_state::store::lock::SessionDetails {
            external_node: number.is_multiple_of(3).then(|| "legacy".to_owned()),
            ttl: "1m".repeat(usize::from(is_even)),
            service_checks: (0..number % 2).map(|check| format!("service:{check}")).collect(),
        },
    }
}

fn held_back(number: u64) -> LockDelay {
    LockDelay { key: format!("key/{number}"), delay: Duration::from_secs(number), since: Index(number) }
}

fn variable_change() -> impl Strategy<Value = VariableChange> {
    (word(), text(), option::of(vec(any::<u8>(), 0..40)), option::of(any::<u64>()), option::of(uuid())).prop_map(
        |(namespace, path, sealed, cas, lock)| {
            let cas = cas.map(Index);
            let lock = lock.map(LockSessionId);
            match sealed {
                Some(sealed) => VariableChange::Set { namespace, path, sealed, cas, lock },
                None => VariableChange::Delete { namespace, path, cas },
            }
        },
    )
}

fn autopilot(numbers: [u64; 6]) -> Autopilot {
    Autopilot {
        cleanup_dead_servers: numbers[0].is_multiple_of(2),
        last_contact_ms_max: numbers[0],
        trailing_logs_max: numbers[1],
        quorum_min: numbers[2] as u32,
        stabilization_ms: numbers[3],
        dead_server_after_ms: numbers[4],
        modified_at_index: Index(numbers[5]),
    }
}

fn scheduler_settings(number: u32) -> SchedulerSettings {
    let bit = |at: u32| number & (1 << at) != 0;
    SchedulerSettings {
        algorithm: Algorithm::ALL[number as usize % 2],
        preemption: Preemption { service: bit(1), batch: bit(2), system: bit(3), sysbatch: bit(4) },
        memory_oversubscription: bit(5),
        rejects_jobs: bit(6),
        is_paused: bit(7),
        rebalance: Rebalance::ALL[number as usize % 3],
        rebalance_at_once: number,
        modified_at_index: Index(u64::from(number)),
    }
}

fn volume(number: u64) -> CsiVolume {
    let attachment = Attachment { node_name: "i-1".to_owned(), detaching: number.is_multiple_of(2) };
    CsiVolume {
        id: format!("db[{number}]"),
        name: "db".to_owned(),
        plugin: "ebs".to_owned(),
        external_id: "vol-1".to_owned(),
        access: VolumeAccess::CSI.into(),
        mount: fixed_mount(),
        secrets: vec![7; 9],
        parameters: pair("a", "b"),
        context: pair("c", "d"),
        topologies: vec![pair("zone", "a"), pair("zone", "b")],
        capacity_bytes: number,
        attached: BTreeMap::from([(NodeId(id(u128::from(number))), attachment)]),
        created_at_index: Index(number),
        modified_at_index: Index(number / 2),
    }
}

fn volume_change(number: u64) -> VolumeChange {
    let node_id = NodeId(id(u128::from(number)));
    let id = "db".to_owned();
    match number % 5 {
        0 => VolumeChange::Register(Box::new(volume(number))),
        1 => VolumeChange::Deregister { id, force: true },
        2 => VolumeChange::Attach { id, node_id, node_name: "i-1".to_owned() },
        3 => VolumeChange::BeginDetach { id, node_id },
        _ => VolumeChange::Detached { id, node_id },
    }
}

fn pool(number: u64) -> NodePool {
    NodePool {
        name: format!("pool-{number}"),
        description: "fast".to_owned(),
        meta: pair("a", "b"),
        algorithm: [None, Some(Algorithm::BinPack), Some(Algorithm::Spread)][(number % 3) as usize],
        created_at_index: Index(number),
        modified_at_index: Index(number / 2),
    }
}

fn intention(number: u64) -> Intention {
    Intention {
        source: format!("web-{number}"),
        destination: "*".to_owned(),
        allow: number.is_multiple_of(2),
        description: "why".to_owned(),
        details: None,
        created_at_index: Index(number),
        modified_at_index: Index(number),
    }
}

fn intention_with_permissions(number: u64) -> Intention {
    let details = cluster_state::mesh::intention::IntentionDetails {
        id: ids::IntentionId::from_random(number.into()),
        meta: BTreeMap::new(),
        permissions: r#"[{"Action":"allow"}]"#.to_owned(),
        created_at: Timestamp(number),
        updated_at: Timestamp(number),
    };
    Intention { details: Some(details), ..intention(number) }
}

fn link(number: u64) -> RegionLink {
    RegionLink {
        id: LinkId::from_random(number.into()),
        region: format!("region-{number}"),
        authorities_der: vec![vec![1], vec![2]],
        servers: vec![([10, 0, 0, 1], 4647).into()],
        certificate_pem: "pem".to_owned(),
        sealed_key: vec![number as u8],
        introduction: (number % 5 == 4)
            .then(|| cluster_state::Introduction { by: "hub".to_owned(), is_confirmed: true }),
        created_at_index: Index(number),
        modified_at_index: Index(number),
    }
}

fn quota(number: u64) -> Quota {
    let limit = |of: u64| number.is_multiple_of(of).then_some(number);
    Quota {
        name: format!("quota-{number}"),
        description: "small".to_owned(),
        limits: Limits {
            cpu_mhz: limit(2),
            cores: limit(3),
            memory_mb: Some(number),
            memory_max_mb: limit(5),
            allocs: limit(1),
        },
        created_at_index: Index(number),
        modified_at_index: Index(number / 2),
    }
}

fn namespace(number: u64) -> Namespace {
    let choice = |name: &str| AllowDenyList { allowed: [name.to_owned()].into(), denied: Default::default() };
    Namespace {
        name: format!("team-{number}"),
        description: "fast".to_owned(),
        meta: pair("a", "b"),
        drivers: if number.is_multiple_of(2) { AllowDenyList::default() } else { choice("exec") },
        hosts: if number.is_multiple_of(3) { AllowDenyList::default() } else { choice("*.example.com") },
        network_modes: AllowDenyList { denied: ["host".to_owned()].into(), ..AllowDenyList::default() },
        pools: choice("gpu-*"),
        default_pool: "gpu-a".to_owned(),
        allow_from: number.is_multiple_of(2).then(|| vec!["ci-*".to_owned(); number as usize % 3]),
        keys: if number.is_multiple_of(2) { AllowDenyList::default() } else { choice("app/*") },
        quota: number.is_multiple_of(3).then(|| "small".to_owned()),
        created_at_index: Index(number),
        modified_at_index: Index(number / 2),
    }
}

fn node_check(number: u64) -> NodeCheck {
    NodeCheck {
        id: format!("c{number}"),
        name: "alive".to_owned(),
        kind: "ttl".to_owned(),
        notes: String::new(),
        health: [Health::Passing, Health::Warning, Health::Critical][(number % 3) as usize],
        output: "said so".to_owned(),
    }
}

fn tagged_addresses(number: u64) -> BTreeMap<String, TaggedAddress> {
    let tagged = TaggedAddress { address: "db.example".to_owned(), port: number as u16 };
    (0..number % 2).map(|_| ("wan".to_owned(), tagged.clone())).collect()
}

fn verbatim(number: u64) -> Option<std::sync::Arc<model::Verbatim>> {
    let verbatim = model::Verbatim {
        address: "db.example".to_owned(),
        enable_tag_override: number.is_multiple_of(2),
        overridden_tags: number.is_multiple_of(4).then(|| (0..number % 8).map(|tag| tag.to_string()).collect()),
        extras: "{}".to_owned(),
    };
    number.is_multiple_of(3).then(|| verbatim.into())
}

pub(super) fn node_service(number: u64) -> NodeService {
    NodeService {
        node_id: NodeId(id(5)),
        id: format!("web-{number}"),
        service: "web".to_owned(),
        tags: vec!["urlprefix-/".to_owned()],
        meta: [("version".to_owned(), number.to_string())].into(),
        address: number.is_multiple_of(2).then(|| IpAddr::from([192, 0, 2, number as u8])),
        port: number as u16,
        weights: Weights { passing: number as u16, warning: 1 },
        checks: (0..number % 3).map(node_check).collect(),
        tagged_addresses: tagged_addresses(number),
        verbatim: verbatim(number),
    }
}

fn external(number: u16) -> ExternalService {
    ExternalService {
        service: format!("db-{number}"),
        address: IpAddr::from([192, 0, 2, number as u8]),
        port: number,
        vip_port: number / 2,
        tags: vec!["proto=udp".to_owned()],
        weights: Weights { passing: number, warning: number / 2 },
        datacenter: "dc1".to_owned(),
        catalog_entry: number.is_multiple_of(2).then(|| CatalogEntry {
            node: "legacy".to_owned(),
            id: format!("db-{number}"),
            meta: [("a".to_owned(), "b".to_owned())].into(),
            tagged_addresses: tagged_addresses(u64::from(number / 2)),
            verbatim: verbatim(u64::from(number)),
        }),
    }
}

fn external_check(number: u16) -> ExternalCheck {
    ExternalCheck {
        node: "legacy".to_owned(),
        service_id: format!("db-{number}"),
        check: node_check(number.into()),
        definition: "{}".to_owned(),
        created_at_index: Index(number.into()),
        modified_at_index: Index(number.into()),
    }
}

fn external_node(number: u16) -> ExternalNode {
    ExternalNode {
        name: format!("legacy-{number}"),
        address: "db.example".to_owned(),
        datacenter: "dc1".to_owned(),
        meta: [("external-node".to_owned(), "true".to_owned())].into(),
        tagged_addresses: (0..number % 2).map(|_| ("wan".to_owned(), "198.51.100.1".to_owned())).collect(),
        created_at_index: Index(number.into()),
        modified_at_index: Index(number.into()),
        id: "7".repeat(usize::from(number % 2)),
    }
}

fn user_event(number: u64) -> UserEvent {
    UserEvent {
        id: EventId(id(u128::from(number))),
        name: "deploy".to_owned(),
        payload: vec![7; (number % 9) as usize],
        node: "^n".to_owned(),
        service: "web".to_owned(),
        tag: "v1".to_owned(),
        fired_at_index: Index(number),
    }
}

fn query(number: u64) -> PreparedQuery {
    let meta = || (0..number % 2).map(|_| ("a".to_owned(), "b".to_owned())).collect();
    let template = NameTemplate { pattern: "^a-(.*)$".to_owned(), remove_empty_tags: number.is_multiple_of(4) };
    PreparedQuery {
        id: QueryId(id(u128::from(number))),
        name: format!("a-{number}"),
        template: number.is_multiple_of(2).then_some(template),
        session: number.is_multiple_of(5).then(|| LockSessionId(id(7))),
        service: "${match(1)}".to_owned(),
        tags: vec!["!old".to_owned()],
        node_meta: meta(),
        service_meta: meta(),
        near: "_agent".to_owned(),
        failover: Failover { nearest: (number % 3) as u32, datacenters: vec!["dc2".to_owned()] },
        only_passing: number.is_multiple_of(2),
        ttl: Duration::from_secs(number % 100),
        created_at_index: Index(number),
        modified_at_index: Index(number),
        details: model::QueryDetails {
            ignored_checks: (0..number % 2).map(|check| check.to_string()).collect(),
            ttl: "1m".repeat((number % 2) as usize),
            remove_empty_tags: number.is_multiple_of(3),
        },
    }
}

fn access_token(number: u64) -> AclToken {
    AclToken {
        accessor: AccessorId(id(u128::from(number))),
        digest: [number as u8; 32],
        name: format!("t{number}"),
        is_management: number.is_multiple_of(2),
        is_global: number.is_multiple_of(3),
        policies: ["a".to_owned()].into(),
        roles: [RoleId(id(5))].into(),
        created_at: Timestamp(number),
        expires_at: Timestamp(number / 2),
        ttl: std::time::Duration::ZERO,
        sealed_secret: None,
        login: None,
        created_at_index: Index(number),
        modified_at_index: Index(number / 2),
    }
}

fn access_policy(number: u64) -> AclPolicy {
    AclPolicy {
        name: format!("p{number}"),
        description: "d".to_owned(),
        rules: "node { policy = \"read\" }".to_owned(),
        tasks: number.is_multiple_of(2).then(|| TaskScope {
            namespace: "default".to_owned(),
            job: "web".to_owned(),
            group: "g".to_owned(),
            task: format!("t{number}"),
        }),
        created_at_index: Index(number),
        modified_at_index: Index(number / 2),
    }
}

fn access_role(number: u64) -> AclRole {
    AclRole {
        id: RoleId(id(u128::from(number))),
        name: format!("r{number}"),
        description: "d".to_owned(),
        policies: ["a".to_owned()].into(),
        created_at_index: Index(number),
        modified_at_index: Index(number / 2),
    }
}

fn access_change(number: u64) -> AclChange {
    let AclToken { accessor, name, policies, roles, .. } = access_token(number);
    match number % 8 {
        0 => AclChange::Bootstrap(access_token(number)),
        1 => AclChange::AddToken(access_token(number)),
        2 => AclChange::UpdateToken { accessor, name, policies, roles },
        3 => AclChange::DeleteTokens(vec![accessor]),
        4 => AclChange::SetPolicy(access_policy(number)),
        5 => AclChange::DeletePolicy { name },
        6 => AclChange::SetRole(access_role(number)),
        _ => AclChange::DeleteRole { id: RoleId(id(7)) },
    }
}

fn kv_entry(number: u64) -> KvEntry {
    KvEntry {
        key: format!("key/{number}"),
        value: number.to_be_bytes().to_vec(),
        flags: number,
        session: number.is_multiple_of(2).then(|| LockSessionId(id(u128::from(number)))),
        lock_index: number,
        created_at_index: Index(number),
        modified_at_index: Index(number + 1),
    }
}

fn step_result(number: u64) -> TxnResult {
    let external = |number| Arc::new(external(number));
    let check = Arc::new(external_check(number as u16));
    TxnResult::External(match number % 6 {
        0 => ExternalRecord::Node(Arc::new(external_node(number as u16))),
        1 => ExternalRecord::Service { service: external(number as u16), modified_at_index: Index(number) },
        2 => ExternalRecord::Check { check, service: None },
        3 => ExternalRecord::Check { check, service: Some(external(number as u16)) },
        _ => return TxnResult::Key(Arc::new(kv_entry(number))),
    })
}

fn variable(number: u64) -> Variable {
    Variable {
        namespace: "default".to_owned(),
        path: format!("app/{number}"),
        sealed: vec![7; 20],
        history: Default::default(),
        created_at: Timestamp(number),
        modified_at: Timestamp(number + 1),
        created_at_index: Index(number),
        modified_at_index: Index(number + 2),
    }
}

pub(super) fn envelope() -> impl Strategy<Value = Envelope> {
    (time(), 0..=FEATURE_LEVEL, command()).prop_map(|(proposed_at, feature_level, command)| Envelope {
        proposed_at,
        feature_level,
        command,
    })
}

fn shared<T>(values: Vec<T>) -> Vec<Arc<T>> {
    values.into_iter().map(Arc::new).collect()
}

pub(super) fn image() -> impl Strategy<Value = CatalogImage> {
    let bootstrap = (authority(), net(), net()).prop_map(|(authority, alloc_range, vip_range)| BootstrapRecord {
        authority,
        alloc_range,
        vip_range,
    });
    let record = (vec(valid_job(), 1..3), any::<(bool, [u64; 3])>(), vec(scaling_event(), 0..2));
    let record = record.prop_map(|(versions, (purge, at), scalings)| JobRecord {
        recovery_hold: purge.then_some(cluster_state::RecoveryHold::AwaitsUser),
        changes: Vec::new(),
        versions: versions.into_iter().map(Arc::new).collect(),
        scaling_events: scalings,
        sources: [(at[0], Arc::new(job_source("job")))].into(),
        tags: [(
            at[1],
            cluster_state::VersionTag { name: "v1".into(), description: "d".into(), tagged_at: Timestamp(at[2]) },
        )]
        .into(),
        purge,
        created_at_index: Index(at[0]),
        modified_at_index: Index(at[1]),
        job_modified_at_index: Index(at[2]),
        last_launch: Timestamp(at[0]),
        regional: cluster_state::RegionalState {
            rollout: purge.then(|| model::RegionalRollout {
                id: model::RolloutId(at[0]),
                version: at[1],
                skipped: ["ap".to_owned()].into(),
                phase: model::RolloutPhase::Blocked,
            }),
            taken_over: purge.then(|| ("eu".to_owned(), 2)).into_iter().collect(),
        },
    });
    let members = (vec(server(), 0..2), vec(token(), 0..2), vec(node(), 0..2));
    let work = (vec(record, 0..2), vec(alloc(), 0..3), vec(eval(), 0..2));
    let derived = (vec((word(), any::<IpAddr>()), 0..2), vec((uuid(), any::<u64>()), 0..2));
    (any::<(u64, u32, u64)>(), option::of(bootstrap), members, work, derived).prop_map(
        |(numbers, bootstrap, (servers, tokens, nodes), (jobs, allocs, evals), (vips, instances))| CatalogImage {
            index: Index(numbers.0),
            feature_level: numbers.1,
            bootstrap,
            servers,
            tokens,
            nodes: shared(nodes),
            jobs: shared(jobs),
            allocs: shared(allocs),
            evals: shared(evals),
            deployments: (0..numbers.0 % 3).map(deployment).map(Arc::new).collect(),
            vips,
            tables: Table::ALL.iter().map(|table| (*table, Index(numbers.2))).collect(),
            instances_modified: instances.into_iter().map(|(id, at)| (AllocId(id), Index(at))).collect(),
            routing_modified: Index(numbers.2),
            kv: (0..numbers.0 % 4).map(kv_entry).map(Arc::new).collect(),
            kv_deleted: Index(numbers.0 % 9),
            variables: (0..numbers.2 % 3).map(variable).map(Arc::new).collect(),
            autopilot: autopilot([numbers.0; 6]),
            node_reasons: vec![(NodeId(uuid::Uuid::from_u128(7)), "why".to_owned())],
            left_nodes: vec![left_node("gone".to_owned())],
            addresses: addresses(),
            scheduler: scheduler_settings(numbers.0 as u32),
            pools: (0..numbers.0 % 3).map(pool).collect(),
            lock_sessions: (0..numbers.0 % 3).map(lock_session).collect(),
            lock_delays: (0..numbers.2 % 2).map(held_back).collect(),
            volumes: (0..numbers.2 % 3).map(volume).collect(),
            sticky_claims: (0..numbers.2 % 3).map(|number| sticky_claim(u128::from(number))).collect(),
            host_volumes: (0..numbers.2 % 3).map(|number| fixed_host_volume(u128::from(number))).collect(),
            external_services: (0..(numbers.0 % 3) as u16).map(external).collect(),
            external_nodes: (0..(numbers.0 % 3) as u16).map(external_node).collect(),
            external_checks: (0..(numbers.0 % 3) as u16).map(external_check).collect(),
            node_services: (0..numbers.2 % 3).map(node_service).collect(),
            node_checks: (0..numbers.2 % 2).map(|number| (NodeId(id(5)), vec![node_check(number)])).collect(),
            acl: AclRecords {
                tokens: (0..numbers.0 % 3).map(access_token).collect(),
                policies: (0..numbers.0 % 2).map(access_policy).collect(),
                roles: (0..numbers.2 % 2).map(access_role).collect(),
                bootstrapped_at: Index(numbers.0 % 7),
                sso: crate::convert::cluster::sso::tests::records(),
                ..AclRecords::default()
            },
            namespaces: (0..numbers.0 % 3).map(namespace).collect(),
            quotas: (0..numbers.0 % 3).map(quota).collect(),
            intentions: (0..numbers.2 % 3).map(intention).chain([intention_with_permissions(3)]).collect(),
            mesh: mesh::state(numbers.2),
            imports: super::federation::state(numbers.2),
            links: (0..numbers.2 % 3).map(link).collect(),
            audit_checkpoints: (0..numbers.2 % 3).map(audit_checkpoint).collect(),
            port_owners: [(":80/tcp".to_owned(), "shop".to_owned())].into(),
            held_routes: vec![cluster_state::HeldRoute {
                job_id: JobId::in_default("shop"),
                service: "shop".to_owned(),
                tag: "urlprefix-/".to_owned(),
                allow: vec!["192.0.2.0/24".parse().expect("a range")],
            }],
            deleted_host_volumes: vec![model::HostVolumeId::from_random(7)],
            route_claims: (0..numbers.0 % 3)
                .map(|number| {
                    let holder = cluster_state::RouteHolder {
                        namespace: "prod".to_owned(),
                        name: "web".to_owned(),
                        is_job: number == 0,
                    };
                    (format!("{number}.example.com"), holder)
                })
                .collect(),
            revoked_regions: (0..numbers.0 % 3).map(|number| format!("gone-{number}")).collect(),
            queries: (0..numbers.2 % 3).map(query).map(Arc::new).collect(),
            user_events: (0..numbers.2 % 3).map(user_event).map(Arc::new).collect(),
            ca: ca_state(numbers.0),
            signing_keys: (0..numbers.0 % 3).map(signing_key).collect(),
            pending_restore: numbers.2.is_multiple_of(2).then(|| PendingRestore {
                id: numbers.2,
                chunks: (0..numbers.2 % 3).map(|number| Arc::new(vec![number as u8; 2])).collect(),
            }),
        },
    )
}

pub(super) fn outcome() -> impl Strategy<Value = ApplyOutcome> {
    let applied = (any::<u64>(), vec(uuid(), 0..3)).prop_map(|(index, dropped)| Applied {
        index: Index(index),
        dropped: dropped.into_iter().map(AllocId).collect(),
        results: (0..index % 7).map(|number| step_result(number + index % 3)).collect(),
    });
    let plain = prop::sample::select(vec![
        Refusal::NotBootstrapped,
        Refusal::AlreadyBootstrapped,
        Refusal::TokenUnknown,
        Refusal::TokenSpent,
        Refusal::TokenExpired,
        Refusal::TokenExists,
    ]);
    let refusal = prop_oneof![
        plain,
        any::<u64>().prop_map(|at| Refusal::OldIndex { applied: Index(at) }),
        (text(), text()).prop_map(|(range, reason)| Refusal::RangeInvalid { range, reason }),
        any::<(u32, u32)>().prop_map(|(cluster, needed)| Refusal::FeatureLevelTooLow { cluster, needed }),
        any::<(u32, u32)>().prop_map(|(cluster, requested)| Refusal::FeatureLevelLowered { cluster, requested }),
        any::<u64>().prop_map(|id| Refusal::ServerUnknown { id: ServerId(id) }),
        role().prop_map(|requested| Refusal::TokenRole { requested }),
        any::<u32>().prop_map(|max| Refusal::TooManyTokens { max }),
        any::<u32>().prop_map(|max| Refusal::TooManyNodes { max }),
        text().prop_map(|name| Refusal::NameTaken { name }),
        any::<IpAddr>().prop_map(|address| Refusal::AddressTaken { address }),
        text().prop_map(|name| Refusal::NameInvalid { name }),
        uuid().prop_map(|id| Refusal::NodeUnknown { id: NodeId(id) }),
        any::<(u64, u64)>().prop_map(|(known, got)| Refusal::EpochNotNewer { known: Epoch(known), got: Epoch(got) }),
        any::<(u64, u64)>().prop_map(|(known, got)| Refusal::EpochStale { known: Epoch(known), got: Epoch(got) }),
        text().prop_map(|range| Refusal::AddressesExhausted { range }),
        word().prop_map(|id| Refusal::JobUnknown { id: job_id(id) }),
        (word(), any::<(u64, u64)>()).prop_map(|(id, (expected, current))| Refusal::JobIndexConflict {
            id: job_id(id),
            expected: Index(expected),
            current: Index(current),
        }),
        uuid().prop_map(|id| Refusal::DeploymentUnknown { id: DeploymentId(id) }),
        uuid().prop_map(|id| Refusal::DeploymentEnded { id: DeploymentId(id), status: DeploymentStatus::Cancelled }),
        uuid().prop_map(|id| Refusal::NodeDraining { id: NodeId(id) }),
        text().prop_map(|reason| Refusal::NotPromotable { reason }),
        (text(), text()).prop_map(|(name, reason)| Refusal::StoreInvalid { name, reason }),
        text().prop_map(|key| Refusal::KeyLocked { key }),
        vec((any::<u32>(), text()), 0..3).prop_map(|failures| Refusal::TransactionFailed { failures }),
        uuid().prop_map(|id| Refusal::SessionUnknown { id: LockSessionId(id) }),
        (text(), any::<(u64, u64)>()).prop_map(|(name, (expected, current))| Refusal::CasMismatch {
            name,
            expected: Index(expected),
            current: Index(current),
        }),
        (word(), text()).prop_map(|(id, reason)| Refusal::JobInvalid { id: job_id(id), reason }),
        (uuid(), word()).prop_map(|(id, job)| Refusal::EvalMismatch { id: EvalId(id), job_id: job_id(job) }),
        uuid().prop_map(|id| Refusal::EvalUnknown { id: EvalId(id) }),
        (uuid(), eval_status()).prop_map(|(id, status)| Refusal::EvalNotPending { id: EvalId(id), status }),
    ];
    prop_oneof![applied.prop_map(Ok), refusal.prop_map(Err)]
}

fn garbage(id: Uuid) -> Garbage {
    Garbage {
        retention: Retention::DEFAULT,
        evals: vec![EvalId(id)],
        allocs: vec![AllocId(id), AllocId(id)],
        deployments: vec![DeploymentId(id)],
        jobs: vec![JobId::in_default("old")],
        nodes: vec![NodeId(id)],
    }
}

pub(super) fn agent_message() -> impl Strategy<Value = AgentMessage> {
    let hello =
        (word(), any::<u32>(), node(), vec(update(), 0..2)).prop_map(|(version, feature_level, node, allocs)| {
            AgentMessage::Hello(Box::new(Hello {
                lacks_allocs: feature_level % 4 == 0,
                last_generation: model::Generation(feature_level.into()),
                resume: (feature_level % 5 != 0).then_some(crate::session::Resume {
                    first_epoch: node.epoch,
                    routing: (feature_level % 7 != 0).then_some(Generation(feature_level.into())),
                    had_wrong_routing: feature_level % 2 == 1,
                }),
                records: (feature_level % 3 == 0).then(model::NodeRecords::default),
                version,
                feature_level,
                node,
                allocs,
            }))
        });
    let nodes = || vec(uuid(), 0..3).prop_map(|ids| ids.into_iter().map(NodeId).collect::<Vec<_>>());
    let probes = (nodes(), nodes(), any::<bool>()).prop_map(|(answering, unreachable, expects_link_gap)| {
        AgentMessage::Probes { answering, unreachable, expects_link_gap }
    });
    let allocs = vec(update(), 0..3).prop_map(AgentMessage::Allocs);
    let trusted = (vec(any::<[u8; 32]>(), 0..3), any::<bool>())
        .prop_map(|(authorities, is_renewed)| AgentMessage::Trusted { authorities, is_renewed });
    let services = (0u64..4).prop_map(|number| {
        let services = (0..number).map(node_service).collect();
        AgentMessage::Services(Registrations { services, checks: (0..number / 2).map(node_check).collect() })
    });
    let changes = any::<u64>().prop_map(|number| AgentMessage::ServiceChanges(registration_changes(number)));
    let heartbeat = any::<Option<u64>>().prop_map(|it| AgentMessage::Heartbeat {
        pressure: model::Pressure { blocks_placements: false, ..pressure(it.unwrap_or(0)) },
        applied_routing: it.map(Generation),
        mesh: it.and_then(mesh::report),
    });
    prop_oneof![
        hello,
        heartbeat,
        allocs,
        probes,
        trusted,
        services,
        changes,
        text().prop_map(AgentMessage::Repair),
        text().prop_map(AgentMessage::DaemonCrash)
    ]
}

fn registration_changes(number: u64) -> RegistrationChanges {
    RegistrationChanges {
        services: (0..number % 3).map(node_service).collect(),
        removed: (0..number % 4).map(|number| format!("gone-{number}")).collect(),
        checks: (!number.is_multiple_of(5)).then(|| (0..number % 2).map(node_check).collect()),
    }
}

fn instance() -> impl Strategy<Value = Instance> {
    let network =
        prop_oneof![Just(InstanceNetwork::Bridge), Just(InstanceNetwork::Host), Just(InstanceNetwork::External)];
    (word(), uuid(), uuid(), any::<(IpAddr, u16, Option<u16>, u16, bool, u64)>(), network, health()).prop_map(
        |(name, alloc, node, numbers, network, health)| Instance {
            service: name.clone(),
            job_id: job_id(name.clone()),
            alloc_id: AllocId(alloc),
            node_id: NodeId(node),
            node_name: name.clone(),
            datacenter: name.clone(),
            address: numbers.0,
            port: numbers.1,
            vip_port: numbers.2,
            tags: vec![name.clone()],
            meta: BTreeMap::from([("version".to_owned(), name)]),
            weight: numbers.3,
            network,
            health,
            draining: numbers.4,
            modified_at_index: Index(numbers.5),
            balancing: Balancing {
                zone_spill: numbers.4.then_some(20),
                slow_start: Duration::from_millis(u64::from(numbers.1)),
                families: if numbers.4 { Families::Ipv4 } else { Families::Both },
                direct: numbers.4,
                affinity: Duration::from_millis(u64::from(numbers.3)),
                allow: ["10.0.0.0/8", "192.0.2.7/32"].iter().filter_map(|range| range.parse().ok()).collect(),
                per_packet: numbers.4,
                is_starting: !numbers.4,
                is_canary: numbers.4,
                has_static_port: !numbers.4,
                is_unbound: numbers.4,
                has_udp_socket: !numbers.4,
                keeps_idle_connections: numbers.4,
                hidden_host_port: numbers.4.then_some(20_001),
                connect: if numbers.4 { model::ConnectMode::Native } else { model::ConnectMode::Transparent },
                protocol: numbers.4.then_some(model::ProxyProtocol::Grpc),
            },
            advertised_addr: numbers.4.then(|| match numbers.1 % 2 {
                0 => model::Advertised::Address(SocketAddr::new(numbers.0, numbers.1)),
                _ => model::Advertised::Host { name: "db.example".into(), port: numbers.1 },
            }),
            connect_port: numbers.2,
        },
    )
}

pub(super) fn routing() -> impl Strategy<Value = RoutingSnapshot> {
    let node = (uuid(), word(), any::<IpAddr>(), vec(net(), 0..2), node_status()).prop_map(
        |(id, name, address, blocks, status)| RoutedNode {
            is_awaited: status == NodeStatus::Suspect,
            further_addresses: blocks.iter().map(|block| block.addr()).collect(),
            id: NodeId(id),
            datacenter: name.clone(),
            zone: name.clone(),
            meta: BTreeMap::from([("zone".to_owned(), name.clone())]),
            mtu: std::num::NonZeroU32::new(1_500 * blocks.len() as u32),
            name,
            address,
            blocks,
            status,
        },
    );
    let ports = vec((any::<u16>(), any::<bool>()), 0..3);
    let service = (word(), any::<IpAddr>(), vec(instance().prop_map(Arc::new), 0..3), ports).prop_map(
        |(name, vip, instances, ports)| {
            let ports = ports
                .into_iter()
                .map(|(port, takes_datagrams)| VipPort { port, accepts_udp: takes_datagrams })
                .collect();
            let standby = model::Standby {
                tags: vec![name.clone()],
                allow: vec![vip.into()],
                wake_timeout: Duration::from_secs(60),
            };
            let scaling = match instances.len() {
                0 => model::ServiceScaling::ToZero(Arc::new(standby)),
                1 => model::ServiceScaling::ByLoad,
                _ => model::ServiceScaling::Fixed,
            };
            let tags = instances.iter().take(1).flat_map(|instance| instance.tags.clone()).collect();
            let held = model::HeldRoutes { tags, allow: instances.iter().skip(1).map(|_| vip.into()).collect() };
            RoutedService { name, vip, instances, ports, scaling, held }
        },
    );
    (any::<u64>(), vec(node, 0..2), vec(service, 0..2), vec(routed_alloc(), 0..2)).prop_map(
        |(generation, nodes, services, allocs)| RoutingSnapshot {
            generation: Generation(generation),
            nodes: shared(nodes).into_iter().collect(),
            services: RoutedService::by_name(services),
            allocs: allocs.into_iter().map(|alloc| (alloc.id, Arc::new(alloc))).collect(),
            queries: (0..generation % 3).map(query).map(|query| (query.id, Arc::new(query))).collect(),
            external_nodes: (0..generation as u16 % 3)
                .map(external_node)
                .map(|node| (node.name.clone(), Arc::new(node)))
                .collect(),
            addresses: Arc::new(addresses()),
            slots: Arc::new(super::mesh::slots(4)),
            mesh: mesh::routed(generation),
            federation: super::federation::routed(generation),
            ipv6_prefix: (generation % 2 == 0).then(|| MappedIpv6Prefix::of_cluster(&generation.to_le_bytes())),
            servers: model::discovery::builtin::RoutedServers {
                addresses: vec![("s1".to_owned(), SocketAddr::from(([192, 0, 2, 1], 4647)))],
                serves_nomad: true,
            }
            .into(),
        },
    )
}

fn routed_alloc() -> impl Strategy<Value = RoutedAlloc> {
    let guarded = (any::<u16>(), word(), any::<Option<u8>>()).prop_map(|(port, service, only_protocol)| GuardedPort {
        port,
        service,
        only_protocol,
    });
    (uuid(), any::<IpAddr>(), vec(word(), 0..3), vec(guarded, 0..3), word(), vec(any::<u16>(), 0..3), any::<bool>())
        .prop_map(|(id, address, services, guarded, namespace, open_ports, is_lost)| RoutedAlloc {
            id: AllocId(id),
            address,
            announced_ports: Vec::from_iter(services.iter().zip(&open_ports).map(|(service, port)| AnnouncedPort {
                service: service.clone(),
                port: *port,
                node_id: NodeId(id),
                host_port: port.checked_sub(30_000),
                is_static: is_lost,
            })),
            services,
            guarded,
            namespace,
            open_ports,
            is_lost,
        })
}

fn service_delta(service: &RoutedService) -> ServiceDelta {
    let RoutedService { name, vip, instances, ports, scaling, held } = service.clone();
    let gone = instances.iter().map(|instance| instance.alloc_id).collect();
    ServiceDelta { is_full: name.len() % 2 == 0, name, vip, instances, removed: gone, ports, scaling, held }
}

pub(super) fn server_message() -> impl Strategy<Value = ServerMessage> {
    prop_oneof![
        (any::<u32>(), span(), vec(address(), 0..3)).prop_map(|(feature_level, heartbeat_interval, servers)| {
            ServerMessage::Welcome { feature_level, heartbeat_interval, servers, cluster_id: String::new() }
        }),
        option::of(address()).prop_map(|leader| ServerMessage::NotLeader { leader }),
        (text(), any::<Option<u64>>()).prop_map(|(reason, known)| match known {
            Some(known) => ServerMessage::EpochTooLow { known: model::Epoch(known), reason },
            None => ServerMessage::Refused { reason },
        }),
        (any::<u64>(), vec(alloc(), 0..3))
            .prop_map(|(generation, allocs)| ServerMessage::Allocations { generation: Generation(generation), allocs }),
        routing().prop_map(ServerMessage::Routing),
        any::<u64>().prop_map(|id| ServerMessage::OpenTunnel { id }),
        (vec(vec(any::<u8>(), 0..9), 0..3), span())
            .prop_map(|(certificates_der, renew_within)| ServerMessage::Trust { certificates_der, renew_within }),
        (routing(), any::<u64>(), vec(uuid(), 0..3), vec(word(), 0..3)).prop_map(|(state, base, nodes, services)| {
            ServerMessage::RoutingDelta(RoutingDelta {
                base: Generation(base),
                generation: state.generation,
                nodes: state.nodes.iter().map(|node| RoutedNode::clone(node)).collect(),
                removed_nodes: nodes.into_iter().map(NodeId).collect(),
                services: state.services.values().map(|service| service_delta(service)).collect(),
                removed_services: services,
                allocs: state.allocs.values().map(|alloc| RoutedAlloc::clone(alloc)).collect(),
                removed_allocs: state.allocs.keys().copied().collect(),
                queries: state.queries.values().map(|query| PreparedQuery::clone(query)).collect(),
                removed_queries: state.queries.keys().copied().collect(),
                external_nodes: state.external_nodes.values().map(|node| ExternalNode::clone(node)).collect(),
                removed_external_nodes: state.external_nodes.keys().cloned().collect(),
                mesh: mesh::delta(base),
                federation: super::federation::routed(base).delta_to(&state.federation),
                ipv6_prefix: state.ipv6_prefix,
                servers: Some(
                    model::discovery::builtin::RoutedServers {
                        addresses: vec![("s1".to_owned(), SocketAddr::from(([192, 0, 2, 1], 4647)))],
                        serves_nomad: true,
                    }
                    .into(),
                ),
                addresses: Some(Arc::new(addresses())),
                slots: Some(Arc::new(super::mesh::slots(4))),
                digest: (base % 2 == 0).then_some(base),
            })
        }),
        (any::<(u64, u64)>(), vec(alloc(), 0..3), vec(uuid(), 0..3)).prop_map(|((base, generation), allocs, gone)| {
            ServerMessage::AllocationsDelta {
                base: Generation(base),
                generation: Generation(generation),
                allocs,
                removed: gone.into_iter().map(AllocId).collect(),
            }
        }),
    ]
}

/// A sample of every kind of command, by its name: of many, the one whose size is nearest to one that says much and
/// can still be kept.
pub(super) fn sampled_commands() -> BTreeMap<String, Vec<u8>> {
    let mut kinds = BTreeMap::<String, Vec<Vec<u8>>>::new();
    for envelope in samples(envelope(), 4000) {
        let name = format!("{:?}", envelope.command);
        let name = name.split(|letter: char| !letter.is_alphanumeric()).next().unwrap_or_default();
        let envelope = Envelope { feature_level: FEATURE_LEVEL, ..envelope };
        kinds.entry(kebab(name)).or_default().push(crate::command::encode(&envelope));
    }
    kinds.into_iter().filter_map(|(kind, samples)| Some((kind, nearest_to(1000, samples)?))).collect()
}

pub(super) fn sampled_image() -> Vec<u8> {
    let samples = samples(image(), 200)
        .filter(|image| !image.mesh.entries.is_empty() && !image.imports.imports.is_empty())
        .filter(|image| !image.audit_checkpoints.is_empty() && !image.revoked_regions.is_empty())
        .map(|image| crate::snapshot::encode(&image));
    nearest_to(8000, samples.collect()).expect("there are samples")
}

fn samples<T>(strategy: impl Strategy<Value = T>, count: usize) -> impl Iterator<Item = T> {
    let mut runner = TestRunner::deterministic();
    (0..count).map(move |_| strategy.new_tree(&mut runner).expect("a value").current())
}

fn nearest_to(bytes: usize, samples: Vec<Vec<u8>>) -> Option<Vec<u8>> {
    samples.into_iter().min_by_key(|sample| sample.len().abs_diff(bytes))
}

fn kebab(name: &str) -> String {
    let words = name.chars().flat_map(|letter| {
        let dash = letter.is_uppercase().then_some('-');
        dash.into_iter().chain(letter.to_lowercase())
    });
    words.skip(1).collect()
}

// Fixed values, from which the fixtures were written. Changing them makes the fixtures useless.

fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn pair(key: &str, value: &str) -> BTreeMap<String, String> {
    BTreeMap::from([(key.to_owned(), value.to_owned())])
}

pub(super) fn fixed_job() -> Job {
    let constraint =
        Constraint { attribute: "${attr.cpu.arch}".to_owned(), operator: Operator::Equal, value: "amd64".to_owned() };
    let http = CheckKind::http("/");
    let check = |name: &str, kind| Check::named(name, kind, Duration::from_secs(2), Duration::from_millis(1500));
    let service = Service {
        tags: vec!["urlprefix-:80 proto=tcp".to_owned()],
        checks: vec![check("http", http), check("tcp", CheckKind::Tcp)],
        meta: pair("vip_port", "80"),
        ..Service::named("web", Some("http"))
    };
    let args = vec!["httpd".to_owned()];
    let config = ExecConfig { command: "/bin/busybox".to_owned(), args, ..ExecConfig::default() };
    let task = Task {
        user: Some("nobody".to_owned()),
        env: pair("A", "B"),
        constraints: vec![constraint.clone()],
        resources: Resources { cpu_mhz: 50, memory_mb: 32, ..Resources::default() },
        kill_signal: Some("SIGTERM".to_owned()),
        ..Task::named("httpd", TaskDriver::Exec(config))
    };
    let port = PortRequest { label: "http".to_owned(), static_port: None, to: Some(80), host_network: None };
    let group = TaskGroup {
        count: 2,
        network: Some(Network::of(NetworkMode::Bridge, vec![port])),
        services: vec![service],
        tasks: vec![task],
        ..TaskGroup::named("web")
    };
    Job {
        constraints: vec![constraint],
        meta: pair("team", "mesh"),
        groups: vec![group],
        version: 3,
        submitted_at: Timestamp::from_secs(1_000_000_000),
        ..Job::named("web")
    }
}

pub(super) fn fixed_alloc(slot: u32, job: Arc<Job>) -> Allocation {
    let event =
        TaskEvent { at: Timestamp(9), kind: "Started".to_owned(), message: "Task started".to_owned(), exit: None };
    let state = TaskState {
        phase: TaskPhase::Running,
        started_at: Timestamp(1_000_000_000_500_000_000),
        events: vec![event],
        ..TaskState::default()
    };
    let check = CheckState { health: Health::Passing, output: "200 OK".to_owned(), changed_at: Timestamp(8) };
    Allocation {
        id: AllocId(id(100 + u128::from(slot))),
        restart_permit: None,
        preparation: None,
        has_served: false,
        has_unconfirmed_update: false,
        eval_id: EvalId(id(2)),
        node_id: NodeId(id(3)),
        node_name: "n1".to_owned(),
        job,
        group: "web".to_owned(),
        slot,
        ports: vec![AllocatedPort { label: "http".to_owned(), host_port: 20_001, to: 80, address: None }],
        grants: None,
        previous: None,
        reschedules: 0,
        no_shutdown_delay: false,
        desired: DesiredStatus::Run,
        desired_description: String::new(),
        client: ClientStatus::Running,
        client_description: String::new(),
        task_states: [("httpd".to_owned(), state)].into(),
        address: Some(IpAddr::from([10, 64, 0, 2])),
        checks: [("web/http".to_owned(), check)].into(),
        deployment: None,
        metrics: None,
        created_at: Timestamp(5),
        modified_at: Timestamp(6),
        created_at_index: Index(7),
        modified_at_index: Index(8),
    }
}

pub(super) fn fixed_eval() -> Evaluation {
    let failure = PlacementFailure {
        nodes: NodeCounts {
            evaluated: 3,
            exhausted: 3,
            dimensions_exhausted: BTreeMap::from([("memory".to_owned(), 3)]),
            ..NodeCounts::default()
        },
        ..PlacementFailure::default()
    };
    Evaluation {
        id: EvalId(id(2)),
        job_id: JobId::in_default("web"),
        priority: 50,
        trigger: EvalTrigger::JobRegister,
        status: EvalStatus::Blocked,
        status_description: "no room".to_owned(),
        wait_until: Timestamp::NEVER,
        failures: BTreeMap::from([("web".to_owned(), failure)]),
        queued: BTreeMap::from([("web".to_owned(), 1)]),
        rebalance_allocs: Vec::new(),
        force_reschedule: false,
        node_id: None,
        previous: None,
        snapshot_index: Index(0),
        created_at: Timestamp(1),
        modified_at: Timestamp(2),
        created_at_index: Index(3),
        modified_at_index: Index(4),
    }
}

fn fixed_inventory() -> Inventory {
    let device = Device { units: ["GPU-1".to_owned(), "GPU-2".to_owned()].into(), attributes: pair("memory", "8 GiB") };
    let volume = HostVolume { path: "/srv/ssd".to_owned(), read_only: true };
    let ports = NodePorts { dynamic: 25_000..=26_000, reserved: vec![22..=22, 25_001..=25_010] };
    let network =
        HostNetwork { interface: "eth1".to_owned(), address: [203, 0, 113, 7].into(), ports: NodePorts::default() };
    Inventory {
        cores: [0, 1, 7].into(),
        devices: BTreeMap::from([(fixed_device(), device)]),
        volumes: BTreeMap::from([("ssd".to_owned(), volume)]),
        dynamic_volumes: BTreeMap::new(),
        plugins: BTreeMap::from([("ebs".to_owned(), fixed_plugin())]),
        ports,
        networks: BTreeMap::from([("public".to_owned(), network)]),
    }
}

fn fixed_plugin() -> CsiPlugin {
    CsiPlugin {
        provider: "ebs.csi.example".to_owned(),
        version: "1".to_owned(),
        node: Some(CsiNode {
            healthy: true,
            name: "i-1".to_owned(),
            volumes_max: 25,
            topology: pair("zone", "a"),
            has_controller: true,
        }),
        controller: Some(CsiController { healthy: true, attaches: true, attaches_read_only: false, creates: true }),
    }
}

fn fixed_mount() -> MountOptions {
    MountOptions { fs_type: "ext4".to_owned(), flags: vec!["noatime".to_owned()] }
}

fn fixed_device() -> DeviceName {
    DeviceName { vendor: "nvidia".to_owned(), kind: "gpu".to_owned(), model: "1080ti".to_owned() }
}

fn fixed_grants() -> Grants {
    let gpu = GrantedDevice { task: "httpd".to_owned(), device: fixed_device(), units: ["GPU-2".to_owned()].into() };
    Grants {
        cpu_mhz: 4000,
        cores: BTreeMap::from([("httpd".to_owned(), [0, 7].into())]),
        devices: vec![gpu],
        image_volumes: None,
        listened_ports: Default::default(),
    }
}

pub(super) fn fixed_node() -> Node {
    let exec = DriverStatus { detected: true, healthy: true, description: String::new() };
    Node {
        id: NodeId(id(3)),
        name: "n1".to_owned(),
        datacenter: "dc1".to_owned(),
        pool: "default".to_owned(),
        class: String::new(),
        address: IpAddr::from([10, 77, 0, 11]),
        attributes: pair("kernel.name", "linux"),
        meta: pair("rack", "r1"),
        resources: NodeResources { cpu_mhz: 4000, memory_mb: 4096, disk_mb: 10_000 },
        inventory: Default::default(),
        drivers: BTreeMap::from([("exec".to_owned(), exec)]),
        status: NodeStatus::Suspect,
        eligibility: Eligibility::Eligible,
        drain: None,
        last_drain: None,
        pressure: Default::default(),
        events: Vec::new(),
        epoch: Epoch(2),
        blocks: vec!["10.64.0.0/26".parse().expect("a prefix")],
        version: "0.1.0".to_owned(),
        status_changed_at: Timestamp(5),
        created_at_index: Index(6),
        modified_at_index: Index(7),
    }
}

pub(super) fn fixed_instance() -> Instance {
    Instance {
        service: "web".to_owned(),
        job_id: JobId::in_default("web"),
        alloc_id: AllocId(id(100)),
        node_id: NodeId(id(3)),
        node_name: "n1".to_owned(),
        datacenter: "dc1".to_owned(),
        address: IpAddr::from([10, 64, 0, 2]),
        port: 80,
        vip_port: Some(80),
        tags: vec!["demo".to_owned()],
        meta: BTreeMap::new(),
        weight: 1,
        network: InstanceNetwork::Bridge,
        health: Health::Passing,
        draining: false,
        modified_at_index: Index(9),
        balancing: Balancing::default(),
        advertised_addr: None,
        connect_port: None,
    }
}

fn fixed_bootstrap() -> BootstrapRecord {
    BootstrapRecord {
        authority: CertificateAuthority { certificate_der: vec![1, 2, 3], sealed_key: vec![4, 5] },
        alloc_range: "10.64.0.0/11".parse().expect("a prefix"),
        vip_range: "fd00::/64".parse().expect("a prefix"),
    }
}

fn fixed_server() -> ServerRecord {
    let rpc_address = SocketAddr::new(IpAddr::from([10, 77, 0, 21]), 4647);
    ServerRecord { id: ServerId(1), name: "s1".to_owned(), rpc_address }
}

fn fixed_token() -> JoinToken {
    JoinToken { digest: [7; 32], role: Role::Agent, uses_left: 3, expires_at: Timestamp(99), last_user: None }
}

/// One example of every command.
pub(super) fn fixed_commands() -> Vec<(&'static str, Envelope)> {
    let BootstrapRecord { authority, alloc_range, vip_range } = fixed_bootstrap();
    let job = Arc::new(fixed_job());
    let alloc = fixed_alloc(0, job.clone());
    let update = AllocUpdate {
        alloc_id: alloc.id,
        client: alloc.client,
        client_description: "fine".to_owned(),
        task_states: alloc.task_states.clone(),
        address: alloc.address,
        checks: alloc.checks.clone(),
    };
    let stop = PlannedStop { alloc_id: AllocId(id(9)), reason: "lost".to_owned(), client: Some(ClientStatus::Lost) };
    let plan = Plan {
        eval_id: EvalId(id(2)),
        job_id: JobId::in_default("web"),
        snapshot_index: Index(4),
        is_partial: false,
        preemption_evals: Vec::new(),
        stops: vec![stop],
        placements: vec![alloc, fixed_alloc(1, job.clone())],
        in_place: vec![AllocId(id(8))],
        preparations: Vec::new(),
        restarts: Vec::new(),
        failures: fixed_eval().failures,
        queued: fixed_eval().queued,
        follow_up_at: Some(Timestamp(77)),
        deployment: None,
    };
    let node_id = NodeId(id(3));
    let epoch = Epoch(2);
    let evals = vec![fixed_eval()];
    let job_id = JobId::in_default("web");
    let status = NodeStatus::Down;
    let commands = [
        ("bootstrap", Command::Bootstrap { authority, alloc_range, vip_range }),
        ("upsert-server", Command::UpsertServer(fixed_server())),
        ("remove-server", Command::RemoveServer { id: ServerId(1) }),
        ("create-token", Command::CreateToken(fixed_token())),
        ("use-token", Command::UseToken { digest: [7; 32], role: Role::Server, name: "s2".to_owned(), user: None }),
        ("register-node", Command::RegisterNode(Box::new(fixed_node()))),
        ("set-node-status", Command::SetNodeStatus { node_id, epoch, status, evals: evals.clone() }),
        ("register-job", Command::RegisterJob { job: Box::new(fixed_job()), eval: fixed_eval(), enforce_index: None }),
        ("deregister-job", Command::DeregisterJob { job_id, purge: true, eval: fixed_eval() }),
        ("apply-plan", Command::ApplyPlan { plan: Box::new(plan), follow_up: Some(fixed_eval()) }),
        ("update-allocs", Command::UpdateAllocs { node_id, epoch, updates: vec![update], evals: evals.clone() }),
        ("upsert-evals", Command::UpsertEvals(evals)),
        ("set-feature-level", Command::SetFeatureLevel { level: 1 }),
    ];
    let envelope = |command| Envelope { proposed_at: Timestamp(1234), feature_level: 1, command };
    commands.into_iter().map(|(name, command)| (name, envelope(command))).collect()
}

pub(super) fn fixed_image() -> CatalogImage {
    let job = Arc::new(fixed_job());
    let record = JobRecord {
        recovery_hold: None,
        changes: Vec::new(),
        versions: shared(vec![fixed_job(), Job { version: 2, ..fixed_job() }]),
        purge: false,
        created_at_index: Index(1),
        modified_at_index: Index(2),
        job_modified_at_index: Index(3),
        last_launch: Timestamp::NEVER,
        regional: Default::default(),
        scaling_events: Vec::new(),
        sources: Default::default(),
        tags: Default::default(),
    };
    CatalogImage {
        index: Index(42),
        feature_level: 1,
        bootstrap: Some(fixed_bootstrap()),
        servers: vec![fixed_server()],
        audit_checkpoints: Vec::new(),
        tokens: vec![fixed_token()],
        nodes: shared(vec![fixed_node()]),
        jobs: shared(vec![record]),
        allocs: shared(vec![fixed_alloc(0, job.clone()), fixed_alloc(1, job)]),
        evals: shared(vec![fixed_eval()]),
        vips: vec![("web".to_owned(), IpAddr::from([10, 43, 0, 1]))],
        deployments: Vec::new(),
        // Those of the first release.
        tables: Table::ALL[..8].iter().map(|table| (*table, Index(40))).collect(),
        instances_modified: vec![(AllocId(id(100)), Index(41))],
        routing_modified: Index(41),
        // Of later releases, and absent in the first.
        kv: Vec::new(),
        kv_deleted: Index(0),
        variables: Vec::new(),
        autopilot: Autopilot::default(),
        scheduler: SchedulerSettings::default(),
        pools: Vec::new(),
        lock_sessions: Vec::new(),
        lock_delays: Vec::new(),
        volumes: Vec::new(),
        host_volumes: Vec::new(),
        sticky_claims: Vec::new(),
        external_services: Vec::new(),
        external_nodes: Vec::new(),
        external_checks: Vec::new(),
        node_services: Vec::new(),
        node_checks: Vec::new(),
        acl: AclRecords::default(),
        namespaces: Vec::new(),
        quotas: Vec::new(),
        intentions: Vec::new(),
        mesh: MeshState::default(),
        imports: Default::default(),
        links: Vec::new(),
        revoked_regions: Vec::new(),
        port_owners: BTreeMap::new(),
        held_routes: Vec::new(),
        deleted_host_volumes: Vec::new(),
        route_claims: Vec::new(),
        queries: Vec::new(),
        user_events: Vec::new(),
        ca: CaState::default(),
        signing_keys: Vec::new(),
        pending_restore: None,
        node_reasons: Vec::new(),
        left_nodes: Vec::new(),
        addresses: Default::default(),
    }
}

/// A job that uses every block. It is a batch job, as that allows all of them.
pub(super) fn full_job() -> Job {
    let affinity = Affinity {
        attribute: "${meta.rack}".to_owned(),
        operator: Operator::Equal,
        value: "r1".to_owned(),
        weight: -20,
    };
    let spread = Spread {
        attribute: "${node.datacenter}".to_owned(),
        weight: 70,
        targets: BTreeMap::from([("dc1".to_owned(), 60), ("dc2".to_owned(), 40)]),
    };
    Job {
        kind: JobKind::Batch,
        affinities: vec![affinity.clone()],
        spreads: vec![spread.clone()],
        groups: vec![full_group(affinity, spread)],
        periodic: Some(Periodic {
            enabled: true,
            crons: vec!["*/5 * * * *".to_owned()],
            prohibit_overlap: true,
            time_zone: "Europe/Berlin".to_owned(),
        }),
        depends_on: vec![Dependency { job: "db".to_owned(), group: Some("main".to_owned()) }],
        disruption: Some(DisruptionBudget { max_unavailable: 3 }),
        ..fixed_job()
    }
}

fn full_group(affinity: Affinity, spread: Spread) -> TaskGroup {
    let dns = DnsConfig { servers: vec!["10.0.0.2".to_owned()], searches: vec!["a".to_owned()], options: Vec::new() };
    let network = Network {
        hostname: Some("web".to_owned()),
        dns: Some(dns),
        ..Network::of(
            NetworkMode::Bridge,
            vec![PortRequest {
                label: "http".to_owned(),
                static_port: None,
                to: Some(80),
                host_network: Some("public".to_owned()),
            }],
        )
    };
    let volume = VolumeRequest {
        name: "data".to_owned(),
        kind: VolumeKind::Host,
        source: "ssd".to_owned(),
        read_only: true,
        per_alloc: true,
        access: VolumeAccess::SingleWriter,
        mount: MountOptions::default(),
        sticky: true,
    };
    let disk = VolumeRequest {
        name: "disk".to_owned(),
        kind: VolumeKind::Csi,
        source: "db".to_owned(),
        access: VolumeAccess::SharedSingleWriter,
        mount: fixed_mount(),
        sticky: false,
        ..volume.clone()
    };
    TaskGroup {
        affinities: vec![affinity.clone()],
        spreads: vec![spread],
        reschedule: ReschedulePolicy { unlimited: true, attempts: 0, ..ReschedulePolicy::SERVICE },
        disconnect: DisconnectPolicy {
            lost_after: Duration::from_secs(60),
            stop_on_client_after: Some(Duration::from_secs(120)),
            replace: false,
            reconcile: Reconcile::LongestRunning,
        },
        network: Some(network),
        volumes: vec![volume, disk],
        disk_sticky: true,
        disk_migrate: true,
        shutdown_delay: Duration::from_secs(3),
        max_run_duration: Some(Duration::from_secs(3600)),
        services: vec![
            full_service(),
            Service { address_mode: AddressMode::Driver, ..Service::named("plain", Some("http")) },
        ],
        tasks: vec![full_task(affinity), full_plugin_task()],
        ..TaskGroup::named("web")
    }
}

fn full_service() -> Service {
    let tls = Some(CheckTls { server_name: "web.example".to_owned(), skip_verify: true });
    let kinds = [
        CheckKind::Http {
            method: "POST".to_owned(),
            path: "/".to_owned(),
            headers: BTreeMap::from([("A".to_owned(), vec!["1".to_owned(), "2".to_owned()])]),
            body: "hello".to_owned(),
            tls: tls.clone(),
        },
        CheckKind::Grpc { service: "web".to_owned(), tls },
        CheckKind::Script { command: "/bin/true".to_owned(), args: vec!["-a".to_owned()] },
    ];
    let restart = CheckRestart { limit: 3, grace: Duration::from_secs(9), ignore_warnings: true };
    let check = |(number, kind): (usize, CheckKind)| Check {
        initial: Some(Health::Warning),
        successes_before_passing: 2,
        failures_before_critical: 3,
        failures_before_warning: 1,
        address_mode: AddressMode::Host,
        on_update: OnUpdate::IgnoreWarnings,
        restart: Some(restart),
        task: Some("httpd".to_owned()),
        ..Check::named(&format!("check-{number}"), kind, Duration::from_secs(5), Duration::from_secs(2))
    };
    Service {
        checks: kinds.into_iter().enumerate().map(check).collect(),
        canary_tags: Some(vec!["canary".to_owned()]),
        canary_meta: pair("a", "b"),
        weights: Weights { passing: 10, warning: 2 },
        address: Some("192.0.2.1".to_owned()),
        tagged_addresses: pair("wan", "198.51.100.1:80"),
        connect: Some(Connect {
            port_label: Some("http".to_owned()),
            local_address: Some(Ipv4Addr::UNSPECIFIED.into()),
            local_port: Some(9001),
            upstreams: vec![Upstream {
                destination: "db".to_owned(),
                namespace: Some("blue".to_owned()),
                datacenter: Some("dc2".to_owned()),
                bind_address: Some(Ipv4Addr::new(127, 0, 0, 2).into()),
                bind_port: 5432,
                config: Default::default(),
            }],
            ..Connect::default()
        }),
        ..Service::named("web", Some("http"))
    }
}

fn full_task(affinity: Affinity) -> Task {
    let config = ExecConfig {
        command: "/bin/busybox".to_owned(),
        args: vec!["httpd".to_owned()],
        work_dir: Some("/local".to_owned()),
        cap_add: vec!["net_raw".to_owned()],
        cap_drop: vec!["chown".to_owned()],
        cpu_hard_limit: true,
        ulimits: [("nofile".to_owned(), "64:128".to_owned())].into(),
        pids_max: 77,
    };
    let device = DeviceRequest {
        name: "nvidia/gpu".to_owned(),
        count: 2,
        constraints: Vec::new(),
        affinities: vec![affinity.clone()],
    };
    Task {
        affinities: vec![affinity],
        resources: Resources { cpu_mhz: 0, memory_mb: 32, memory_max_mb: 64, cores: 1 },
        devices: vec![device],
        restart: Some(RestartPolicy { attempts: 7, ..RestartPolicy::BATCH }),
        leader: true,
        shutdown_delay: Duration::from_secs(2),
        artifacts: vec![full_artifact()],
        templates: vec![full_template(ChangeMode::Signal("SIGHUP".to_owned()))],
        identities: vec![full_identity("default", None), full_identity("aws", Some(Duration::from_secs(60)))],
        vault: Some(VaultAccess {
            role: "web".to_owned(),
            namespace: "team".to_owned(),
            env: false,
            file: false,
            on_change: OnNewToken::Signal("SIGHUP".to_owned()),
            may_expire: true,
        }),
        volume_mounts: vec![VolumeMount {
            volume: "data".to_owned(),
            destination: "/data".to_owned(),
            read_only: true,
            propagation: Propagation::HostToTask,
        }],
        payload_file: Some("input.json".to_owned()),
        ..Task::named("httpd", TaskDriver::Exec(config))
    }
}

fn full_identity(name: &str, ttl: Option<Duration>) -> WorkloadIdentity {
    WorkloadIdentity {
        env: true,
        file: Some("local/token".to_owned()),
        on_change: OnNewToken::Restart,
        ..WorkloadIdentity::named(name, &["a", "b"], ttl)
    }
}

fn full_artifact() -> Artifact {
    Artifact {
        source: "https://example.com/a.tar.gz".to_owned(),
        destination: "local/a".to_owned(),
        mode: ArtifactMode::Dir,
        options: pair("checksum", "md5:00000000000000000000000000000000"),
        headers: pair("X", "y"),
        insecure: true,
        chown: true,
    }
}

fn full_template(on_change: ChangeMode) -> Template {
    Template {
        source: TemplateSource::Inline("{{ env \"A\" }}".to_owned()),
        destination: "local/a.conf".to_owned(),
        on_change,
        splay: Duration::from_secs(1),
        perms: 0o600,
        uid: Some(1000),
        gid: Some(0),
        left_delimiter: "[[".to_owned(),
        right_delimiter: "]]".to_owned(),
        env: true,
        once: true,
        error_on_missing_key: true,
        wait: Some((Duration::from_secs(1), Duration::from_secs(4))),
    }
}

fn full_plugin_task() -> Task {
    let script = ChangeScript {
        command: "/bin/reload".to_owned(),
        args: vec!["now".to_owned()],
        timeout: Duration::from_secs(7),
        fail_on_error: true,
    };
    let text = |text: &str| ConfigValue::Text(text.to_owned());
    let mount = BTreeMap::from([("target".to_owned(), text("/a")), ("readonly".to_owned(), ConfigValue::Bool(true))]);
    let config = BTreeMap::from([
        ("image".to_owned(), text("busybox:1")),
        ("args".to_owned(), ConfigValue::List(vec![text("httpd"), text("-f")])),
        ("labels".to_owned(), ConfigValue::Map(BTreeMap::from([("a".to_owned(), text("b"))]))),
        ("mount".to_owned(), ConfigValue::List(vec![ConfigValue::Map(mount)])),
        ("shm_size".to_owned(), ConfigValue::Integer(65_536)),
    ]);
    let driver = TaskDriver::Plugin(PluginConfig { driver: Plugin::Docker, config });
    Task {
        lifecycle: Some(Lifecycle { hook: LifecycleHook::Poststart, sidecar: true }),
        csi: Some(CsiService {
            plugin: "ebs".to_owned(),
            role: CsiRole::Monolith,
            mount_dir: "/sockets".to_owned(),
            stage_publish_base_dir: "/mounts".to_owned(),
            health_timeout: Duration::from_secs(45),
        }),
        templates: vec![full_template(ChangeMode::Script(script)), full_template(ChangeMode::Noop)],
        ..Task::named("helper", driver)
    }
}

pub(super) fn fixed_host_volume(number: u128) -> cluster_state::DynamicVolume {
    let spec = cluster_state::HostVolumeSpec {
        name: format!("data-{number}"),
        plugin: "mkdir".to_owned(),
        node_pool: "default".to_owned(),
        constraints: vec![model::Constraint {
            attribute: "${meta.disk}".to_owned(),
            operator: model::Operator::Equal,
            value: "ssd".to_owned(),
        }],
        capacity_min: 1,
        capacity_max: 3,
        capacity: 2,
        access: [model::VolumeAccess::Reader, model::VolumeAccess::SingleWriter].into(),
        parameters: [("mode".to_owned(), "0750".to_owned())].into(),
        path: "/srv/data".to_owned(),
        backup: (number % 3 == 1).then(backup_policy),
        moves: cluster_state::MovePolicy {
            on_drain: true,
            rate: 8,
            keep_old_copy: Duration::from_secs(number as u64 % 2),
        },
    };
    let id = model::HostVolumeId::from_random(number);
    let node_id = model::NodeId::from_random(1);
    cluster_state::DynamicVolume {
        state: cluster_state::HostVolumeState::Ready,
        created_at: Timestamp(4),
        modified_at: Timestamp(5),
        created_at_index: Index(6),
        modified_at_index: Index(7),
        relocation: if number.is_multiple_of(5) { Default::default() } else { relocation(number) },
        ..cluster_state::DynamicVolume::new(id, "prod".to_owned(), node_id, spec)
    }
}

fn backup_policy() -> model::BackupPolicy {
    model::BackupPolicy {
        store: "remote".to_owned(),
        schedule: "@daily".to_owned(),
        time_zone: "Europe/Paris".to_owned(),
        keep: model::BackupRetention { last: 1, hourly: 2, daily: 3, weekly: 4, monthly: 5 },
        pause: Some(true),
        pause_timeout: Duration::from_secs(6),
        before: vec!["lock".to_owned()],
        after: vec!["unlock".to_owned(), "now".to_owned()],
        task: "db".to_owned(),
        command_timeout: Duration::from_secs(7),
        verify_percent: 8,
    }
}

fn backup_ref(number: u128) -> Option<cluster_state::BackupRef> {
    let [store, repository, id] = ["remote", "static/db/1", "5f"].map(str::to_owned);
    number.is_multiple_of(2).then_some(cluster_state::BackupRef { store, repository, id })
}

fn relocation(number: u128) -> cluster_state::Relocation {
    use cluster_state::{MoveFailure, MoveStage, OldCopy, Relocation, VolumeMove};
    let to = model::NodeId::from_random(2);
    let stage = [MoveStage::Copying, MoveStage::Stopping, MoveStage::Activating][number as usize % 3];
    let cancel_reason = (number % 7 == 1).then(|| "canceled".to_owned());
    Relocation {
        generation: 8,
        current: Some(VolumeMove {
            generation: 9,
            to,
            stage,
            rate: 10,
            is_for_drain: true,
            cancel_reason,
            backup: backup_ref(number),
        }),
        failure: Some(MoveFailure { to, at: Timestamp(11), reason: "disk full".to_owned() }),
        old_copies: vec![OldCopy { node_id: to, generation: 3, path: "/srv/old".to_owned(), remove_at: Timestamp(12) }],
    }
}

fn sticky_claim(number: u128) -> cluster_state::StickyClaim {
    cluster_state::StickyClaim {
        id: id(number),
        job_id: JobId::new("prod", "db"),
        group: "main".to_owned(),
        slot: 2,
        volume: "data".to_owned(),
        volume_id: (number > 0).then(|| model::HostVolumeId::from_random(number)),
        node_id: model::NodeId::from_random(1),
        node_name: "n1".to_owned(),
        alloc_id: AllocId::from_random(3),
        created_at_index: Index(4),
        share: String::new(),
    }
}

fn replacement() -> Replacement {
    Replacement {
        node_id: model::NodeId::from_random(2),
        job_version: 3,
        group: "api".to_owned(),
        is_rebalancing: true,
    }
}

fn volume_data_command(number: u128, evals: Vec<Evaluation>) -> Command {
    use cluster_state::MoveStep;
    let generation = number as u64;
    let to = model::NodeId::from_random(2);
    let step = match number % 11 {
        9 => {
            let member =
                cluster_state::MoveMember { id: model::HostVolumeId::from_random(3), backup: backup_ref(number) };
            MoveStep::BeginTogether { to, rate: 1, is_for_drain: true, members: vec![member] }
        }
        0 => MoveStep::Begin { to, rate: 1, is_for_drain: true },
        1 => MoveStep::StopUsers { generation },
        2 => MoveStep::Cancel { generation, reason: "canceled".to_owned() },
        3 => MoveStep::Abandon { generation },
        4 => MoveStep::Switch { generation, to },
        5 => MoveStep::Complete { generation, path: "/srv/new".to_owned() },
        6 => MoveStep::ForgetCopy { generation },
        7 => return Command::ReleaseStickyClaim { id: id(number), evals },
        8 => {
            return Command::SetPreparation {
                alloc_id: AllocId(id(number)),
                target: replacement(),
                state: PreparationState::Failed,
                error: "no image".to_owned(),
                evals,
            };
        }
        _ => return Command::RecordBackupProblem { node_id: to, message: "overdue".to_owned() },
    };
    Command::MoveVolume { id: model::HostVolumeId::from_random(number), step, evals }
}

fn pressure(number: u64) -> model::Pressure {
    let kinds = model::PressureKind::ALL.into_iter().take(number as usize % 6).collect();
    let users = [
        model::ResourceUser::OtherFiles,
        model::ResourceUser::Alloc(AllocId::from_random(number.into())),
        model::ResourceUser::Process("java".to_owned()),
    ];
    let users = model::PressureKind::ALL.into_iter().zip(users).take(number as usize % 6).collect();
    model::Pressure { kinds, users, blocks_placements: number % 4 == 1 }
}

fn audit_checkpoint(number: u64) -> cluster_state::cluster::audit::AuditCheckpoint {
    let mac = std::array::from_fn(|at| (number as u8).wrapping_add(at as u8));
    cluster_state::cluster::audit::AuditCheckpoint {
        server: model::ServerId(number),
        seq: number / 2,
        mac,
        time: Timestamp(7),
    }
}

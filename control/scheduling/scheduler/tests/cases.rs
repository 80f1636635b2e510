//! Scripts under tests/cases: commands, a line of four dashes, what they print, a blank line. A command that starts
//! with white space continues the line before. `SCHEDULER_CASES=update cargo test -p scheduler --test cases` records
//! the output again; review it as you would review code.
//!
//! ```text
//! new             an empty cluster
//! node NAME [cpu= memory= disk= dc= pool= class= attr.KEY= meta.KEY= driver.NAME=healthy|unhealthy eligible=no
//!            cores=N device=VENDOR/TYPE/MODEL:N[:KEY=VALUE,…] volume=NAME[:ro] plugin=NAME[:unhealthy][:max=N][:zone=NAME]
//!            ports=FIRST-LAST reserved=PORT,… network.NAME=ADDRESS|own[/RESERVED PORT]]
//! dynamic NAME NODE     creates a dynamic host volume
//! csi NAME plugin=NAME [access=MODE,… zone=NAME]     registers a CSI volume        csi NAME gone
//! attached|leaving|detached NAME NODE     what became of a CSI volume and a node by its plugin's controller
//! quota NAME [allocs= cpu= cores= memory= memory_max=]          namespace NAME [quota=NAME]       jobs there are called JOB@NAME
//! status NODE ready|suspect|disconnected|held|down         held: disconnected in a mass failure
//! eligible NODE yes|no
//! set algorithm|preemption VALUE…     spread or binpack; the kinds that may preempt, or none
//! job NAME [type=system|batch|sysbatch dc=a,b pool= priority= constraint=LEFT|OP|RIGHT affinity=LEFT|OP|RIGHT|WEIGHT
//!           spread=ATTRIBUTE[|WEIGHT[|VALUE:PERCENT,…]] meta.KEY= depends=JOB[/GROUP] budget=N]
//!     group NAME [count= cpu= memory= disk= sticky=yes command= env.KEY= constraint= affinity= spread=
//!                 port.LABEL=dynamic|static:N|to:N[@NETWORK] network=bridge service=NAME
//!                 update.max_parallel= update.canary= update.order= update.auto_revert=yes update.auto_promote=yes
//!                 update.resize=yes update.explicit=yes
//!                 reschedule=never|FUNCTION:DELAY[:MAX] attempts=N/INTERVAL lost_after= replace=no reconcile=
//!                 migrate= migrate.time= scaling=MIN-MAX to_zero=yes cores=N device=NAME:N[:LEFT|OP|RIGHT[|WEIGHT]]
//!                 volume=SOURCE[:ro][:single][:per_alloc][:sticky][:mounted] cache=NAME
//!                 csi=SOURCE:MODE[:ro][:per_alloc] vault=yes identity=NAME intentions=enforce]…
//! stop JOB [purge]       restart JOB
//! report ALLOC|* pending|running|unhealthy|failed|complete|cut-off      cut-off: stopped by its node, which reached no server
//! wants ALLOC|* reload|restart|reschedule     its node asks for a permit        restarted ALLOC running|unhealthy
//! reloaded ALLOC unverified|verified      its node has used a permit to reload
//! image ALLOC[@NODE] empty|written|saved      its image has a VOLUME, which is empty, written while it runs, or as it ends
//! advance 30s       reboot NODE (a new session)       return NODE (likewise, with its tasks)
//! set-back|set-forward 3600s      somebody sets the clock
//! halt ALLOC      a user stops it
//! rebalance [N]   which allocations would move and why, N at most
//! move ALLOC…     plans for the job of the first as after a rebalance that chose them
//! scores JOB      how every node suits the next allocation of each group, and why not
//! plan JOB        plans twice: prints and applies the first plan, and says so if the second one would change anything
//! changes JOB     what a dry run says of each group
//! watch JOB       takes the step that is due in the job's deployment and shows how the deployment stands
//! promote JOB     promotes its canaries        pause|resume|fail JOB        scale JOB COUNT
//! autoscale JOB COUNT     as the autoscaler does, without a version        gc [now]
//! drain NODE SECONDSs|never|force|off [but system]     a node's drain
//! retry JOB       plans with what has failed to be placed again, whatever the reschedule policy says
//! allocs          what is live and where        why ALLOC       what was kept of its placement
//! ```
#![cfg(test)]

mod common;

use cluster_state::{
    Algorithm, Applied, Command, CsiVolume, DeploymentUpdate, Evaluation, Limits, Namespace, NamespaceChange, Plan,
    Preemption, Quota, QuotaChange, ScalingEvent, VolumeChange,
};
use common::{Cluster, add_port, checked_service, group, id_of, job, node};
use model::node::inventory::DYNAMIC_PORTS;
use model::{
    Affinity, Allocation, ClientStatus, Constraint, CsiNode, CsiPlugin, DelayFunction, Dependency, DeploymentStatus,
    DesiredStatus, Device, DeviceName, DeviceRequest, DisruptionBudget, Drain, DriverStatus, Eligibility, ExecConfig,
    Health, HostNetwork, HostVolume, Index, Job, JobKind, Network, NetworkMode, Node, NodePorts, NodeStatus, Operator,
    Periodic, Reconcile, ReschedulePolicy, STOPPED_AFTER_DISCONNECT, Scaling, Service, Spread, TaskDriver, TaskGroup,
    Timestamp, UpdateOrder, UpdatePolicy, VaultAccess, VolumeAccess, VolumeKind, VolumeRequest, WorkloadIdentity,
};
use scheduler::ClockJump;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

#[test]
fn scripts_print_what_they_recorded() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cases");
    let mut files: Vec<_> = std::fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "no scripts in {}", folder.display());
    let update = std::env::var("SCHEDULER_CASES").is_ok_and(|value| value == "update");
    let mut wrong = Vec::new();
    for file in files {
        let script = std::fs::read_to_string(&file).unwrap();
        let printed = run(&script);
        if update {
            std::fs::write(&file, printed).unwrap();
        } else if printed != script {
            wrong.push(format!("=== {}\n{}", file.display(), first_difference(&script, &printed)));
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

/// They get evaluations all the same, for example when a snapshot is restored.
#[test]
fn a_periodic_job_never_runs_itself() {
    let placed = |periodic| {
        let mut cluster = Cluster::new(1);
        cluster.register_node(node("n1"));
        cluster.register_job(Job { kind: JobKind::Batch, periodic, ..job("report", vec![group("g", 1)]) });
        let eval = cluster.eval("report");
        cluster.plan(&eval).placements.len()
    };
    assert_eq!([None, Some(daily())].map(placed), [1, 0]);
}

#[test]
fn a_job_reregistered_as_periodic_has_its_own_stop_reason() {
    let mut cluster = Cluster::new(1);
    cluster.register_node(node("n1"));
    let report = |periodic| Job { kind: JobKind::Batch, periodic, ..job("report", vec![group("g", 1)]) };
    cluster.register_job(report(None));
    cluster.plan_and_apply("report");
    cluster.stop_job("report", false);
    cluster.register_job(report(Some(daily())));
    let reasons: Vec<String> = cluster.plan_and_apply("report").0.stops.into_iter().map(|stop| stop.reason).collect();
    assert_eq!(reasons, ["the job is periodic or parameterized now"]);
}

#[test]
fn only_nomads_drain_stops_an_allocation_that_fits_nowhere_else() {
    let mut cluster = Cluster::new(1);
    for line in
        ["node n1", "job web group api count=2", "plan web", "report * running", "advance 10s", "drain n1 never"]
    {
        execute(&mut cluster, line);
    }
    let state = cluster.state();
    let eval = cluster.eval("web");
    let stops = |drains_without_capacity| {
        let view = scheduler::ClusterView { drains_without_capacity, ..cluster.view(&state, &eval) };
        let job = cluster.catalog.jobs().get(&eval.job_id).map(Arc::as_ref);
        scheduler::plan(&view, &eval, job, cluster.now, 0).stops.len()
    };
    assert_eq!([stops(false), stops(true)], [0, 1]);
}

#[test]
fn nothing_is_placed_or_moved_for_a_job_that_is_held_after_a_recovery() {
    use cluster_state::RecoveryHold::{AwaitsNodes, AwaitsUser};
    let mut cluster = Cluster::new(1);
    let script = ["node n1", "job web group api count=2", "plan web", "report * running", "advance 10s"];
    for line in script.into_iter().chain(["node n2", "drain n1 never", "job web group api count=3"]) {
        execute(&mut cluster, line);
    }
    let state = cluster.state();
    let eval = cluster.eval("web");
    let plan = |recovery_hold| {
        let view = scheduler::ClusterView { recovery_hold, ..cluster.view(&state, &eval) };
        let job = cluster.catalog.jobs().get(&eval.job_id).map(Arc::as_ref);
        scheduler::plan(&view, &eval, job, cluster.now, 0)
    };
    assert!(!plan(None).placements.is_empty());
    for hold in [AwaitsNodes, AwaitsUser] {
        let plan = plan(Some(hold));
        assert!(plan.placements.is_empty() && plan.stops.is_empty() && plan.in_place.is_empty());
        assert_eq!(plan.follow_up_at.is_some(), hold == AwaitsNodes, "only that hold ends without an evaluation");
    }
}

fn daily() -> Periodic {
    Periodic { enabled: true, crons: vec!["@daily".to_owned()], prohibit_overlap: false, time_zone: "UTC".to_owned() }
}

/// Runs the script, and returns it with what its commands print now.
fn run(script: &str) -> String {
    let mut cluster = Cluster::new(1);
    let mut stanzas = Vec::new();
    for stanza in script.trim_end().split("\n\n") {
        let commands = stanza.split("\n----").next().unwrap_or_default();
        let mut text = commands.to_owned();
        let joined = commands.replace("\n ", " ");
        let lines = joined.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
        let output: String = lines.map(|line| execute(&mut cluster, line)).collect();
        if !output.is_empty() {
            write!(text, "\n----\n{}", output.trim_end()).unwrap();
        }
        stanzas.push(text);
    }
    stanzas.join("\n\n") + "\n"
}

fn first_difference(expected: &str, printed: &str) -> String {
    let lines = expected.lines().map(Some).chain(std::iter::repeat(None));
    let differing = lines.zip(printed.lines()).enumerate().find(|(_, (expected, printed))| *expected != Some(*printed));
    match differing {
        Some((i, (expected, _))) => {
            let shown: Vec<&str> = printed.lines().skip(i).take(12).collect();
            format!("line {}: expected {expected:?}, printed:\n{}", i + 1, shown.join("\n"))
        }
        None => "the script expects more than was printed".to_owned(),
    }
}

fn execute(cluster: &mut Cluster, line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    match words.as_slice() {
        ["node", name, settings @ ..] => {
            let described = described_node(name, settings);
            let eligible = described.eligibility;
            cluster.register_node(described);
            assert_eq!(cluster.node_named(name).eligibility, eligible);
        }
        ["dynamic", volume, node] => add_dynamic_volume(cluster, volume, node),
        ["reboot", name] => {
            let again = Node::clone(&cluster.node_named(name));
            cluster.register_node(again);
        }
        ["return", name] => {
            let known = cluster.node_named(name);
            let running = cluster.catalog.allocs().of_node(known.id).map(|alloc| alloc.id).collect();
            let node =
                Node { status: NodeStatus::Ready, epoch: model::Epoch(known.epoch.0 + 1), ..Node::clone(&known) };
            cluster.must(Command::ReturnNode { node: Box::new(node), running });
        }
        ["status", name, status] => {
            let id = cluster.node_named(name).id;
            cluster.held.retain(|held| *held != id);
            cluster.held.extend((*status == "held").then_some(id));
            cluster.set_status(name, node_status(status));
        }
        ["job", name, settings @ ..] => return register(cluster, described_job(name, settings)),
        ["stop", name] => cluster.stop_job(name, false),
        ["stop", name, "purge"] => cluster.stop_job(name, true),
        ["restart", name] => {
            let eval = cluster.eval(name);
            cluster.must(Command::RestartJob { job_id: id_of(name), eval });
        }
        ["report", name, status] => report(cluster, name, status),
        ["wants", name, kind] => want_restart(cluster, name, kind),
        ["reloaded", name, state] => reloaded(cluster, name, state),
        ["restarted", name, status] => restarted(cluster, name, status),
        ["image", name, state] => report_image_volume(cluster, name, state),
        ["halt", name] => {
            let alloc_ids = vec![newest_named(cluster, name).id];
            cluster.must(Command::StopAllocs { alloc_ids, evals: Vec::new() });
        }
        ["advance", time] => {
            cluster.advance(Duration::from_secs(time.strip_suffix('s').unwrap().parse().unwrap()));
        }
        ["set-back", time] => {
            let by: u64 = time.strip_suffix('s').unwrap().parse().unwrap();
            cluster.now = Timestamp(cluster.now.0 - by * 1_000_000_000);
        }
        ["set-forward", time] => {
            let by = Duration::from_secs(time.strip_suffix('s').unwrap().parse().unwrap());
            cluster.advance(by);
            cluster.ahead = ClockJump { by, from: Timestamp::NEVER, until: cluster.now };
        }
        ["watch", name] => return watch(cluster, name),
        ["promote", name] => return step(cluster, name, |update| update.promote = vec!["api".to_owned()]),
        ["pause", name] => return step(cluster, name, |update| update.status = Some(DeploymentStatus::Paused)),
        ["resume", name] => return step(cluster, name, |update| update.status = Some(DeploymentStatus::Running)),
        ["scale", name, count] => return scale(cluster, name, count.parse().unwrap()),
        ["autoscale", name, count] => autoscale(cluster, name, count.parse().unwrap()),
        ["gc"] | ["gc", "now"] => {
            let time = if line.ends_with("now") { cluster.now } else { Timestamp(u64::MAX / 2) };
            let garbage = cluster.catalog.garbage(time, cluster_state::Retention::NONE, 100);
            cluster.apply(Command::CollectGarbage(Box::new(garbage))).unwrap();
        }
        ["fail", name] => return step(cluster, name, |update| update.status = Some(DeploymentStatus::Failed)),
        ["csi", name, "gone"] => {
            change_volume(cluster, VolumeChange::Deregister { id: (*name).to_owned(), force: false })
        }
        ["csi", name, settings @ ..] => {
            change_volume(cluster, VolumeChange::Register(Box::new(described_volume(name, settings))))
        }
        [what @ ("attached" | "leaving" | "detached"), name, node] => {
            let id = (*name).to_owned();
            let node_id = cluster.node_named(node).id;
            let change = match *what {
                "attached" => VolumeChange::Attach { id, node_id, node_name: (*node).to_owned() },
                "leaving" => VolumeChange::BeginDetach { id, node_id },
                _ => VolumeChange::Detached { id, node_id },
            };
            change_volume(cluster, change);
        }
        ["quota", name, settings @ ..] => {
            cluster.must(Command::ChangeQuota(QuotaChange::Set(described_quota(name, settings))));
        }
        ["namespace", name, settings @ ..] => {
            let quota = settings.first().map(|quota| quota.strip_prefix("quota=").unwrap().to_owned());
            let namespace = Namespace { quota, ..Namespace::named(name) };
            cluster.must(Command::ChangeNamespace(NamespaceChange::Set(Box::new(namespace))));
        }
        ["eligible", name, value] => {
            let node_id = cluster.node_named(name).id;
            let eligibility = if *value == "yes" { Eligibility::Eligible } else { Eligibility::Ineligible };
            cluster.must(Command::SetNodeEligibility { node_id, eligibility, evals: Vec::new() });
        }
        ["drain", name, deadline] => drain(cluster, name, deadline, false),
        ["drain", name, deadline, "but", "system"] => drain(cluster, name, deadline, true),
        ["plan", name] => return plan(cluster, name),
        ["changes", name] => return changes(cluster, name),
        ["retry", name] => return retry(cluster, name),
        ["why", name] => return why(cluster, name),
        ["allocs"] => return allocs(cluster),
        ["new"] => *cluster = Cluster::new(1),
        ["set", what, values @ ..] => set(cluster, what, values),
        ["rebalance"] => return rebalance(cluster, 100),
        ["rebalance", most] => return rebalance(cluster, most.parse().unwrap()),
        ["move", names @ ..] => return moved(cluster, names),
        ["scores", job] => return scores(cluster, job),
        _ => panic!("unknown command {line:?}"),
    }
    String::new()
}

fn described_quota(name: &str, settings: &[&str]) -> Quota {
    let mut limits = Limits::default();
    for (key, value) in settings.iter().map(|setting| setting.split_once('=').unwrap()) {
        let limit = match key {
            "allocs" => &mut limits.allocs,
            "cpu" => &mut limits.cpu_mhz,
            "cores" => &mut limits.cores,
            "memory" => &mut limits.memory_mb,
            "memory_max" => &mut limits.memory_max_mb,
            _ => panic!("unknown quota option {key}={value}"),
        };
        *limit = Some(value.parse().unwrap());
    }
    Quota { name: name.to_owned(), limits, ..Quota::default() }
}

fn add_dynamic_volume(cluster: &mut Cluster, name: &str, node: &str) {
    let mut node = Node::clone(&cluster.node_named(node));
    let id = model::HostVolumeId::from_random(cluster.catalog.volumes().host_volumes().count() as u128);
    let spec = cluster_state::HostVolumeSpec {
        name: name.to_owned(),
        path: format!("/srv/{name}"),
        plugin: "mkdir".to_owned(),
        access: [VolumeAccess::Writer].into(),
        ..Default::default()
    };
    let offer = model::OfferedVolume {
        id,
        path: spec.path.clone(),
        namespace: "default".to_owned(),
        access: spec.access.clone(),
        plugin: spec.plugin.clone(),
        generation: 0,
    };
    let volume = cluster_state::DynamicVolume::new(id, "default".to_owned(), node.id, spec);
    cluster.must(Command::ChangeHostVolume(cluster_state::HostVolumeChange::Add(Box::new(volume))));
    node.inventory.dynamic_volumes.insert(name.to_owned(), offer);
    cluster.register_node(node);
}

fn change_volume(cluster: &mut Cluster, change: VolumeChange) {
    cluster.must(Command::ChangeVolume { change, evals: Vec::new() });
}

fn described_volume(name: &str, settings: &[&str]) -> CsiVolume {
    let mut volume = CsiVolume { id: name.to_owned(), access: VolumeAccess::CSI.into(), ..CsiVolume::default() };
    for (key, value) in settings.iter().map(|setting| setting.split_once('=').unwrap()) {
        match key {
            "plugin" => volume.plugin = value.to_owned(),
            "access" => {
                volume.access = value.split(',').map(|mode| VolumeKind::Csi.parse_access(mode).unwrap()).collect()
            }
            "zone" => volume.topologies.push(BTreeMap::from([("zone".to_owned(), value.to_owned())])),
            _ => panic!("unknown CSI volume option {key}={value}"),
        }
    }
    volume
}

fn plugin(marks: &[&str]) -> CsiPlugin {
    let mut here = CsiNode { healthy: !marks.contains(&"unhealthy"), ..CsiNode::default() };
    for (key, value) in marks.iter().filter_map(|mark| mark.split_once('=')) {
        match key {
            "max" => here.volumes_max = value.parse().unwrap(),
            _ => drop(here.topology.insert(key.to_owned(), value.to_owned())),
        }
    }
    CsiPlugin { node: Some(here), ..CsiPlugin::default() }
}

fn described_node(name: &str, settings: &[&str]) -> Node {
    let mut node = node(name);
    for (key, value) in settings.iter().map(|setting| setting.split_once('=').unwrap()) {
        match key.split_once('.') {
            Some(("attr", key)) => drop(node.attributes.insert(key.to_owned(), value.to_owned())),
            Some(("meta", key)) => drop(node.meta.insert(key.to_owned(), value.to_owned())),
            Some(("driver", name)) => {
                let healthy = value == "healthy";
                let status = DriverStatus { detected: true, healthy, description: String::new() };
                node.drivers.insert(name.to_owned(), status);
            }
            Some(("network", name)) => {
                let network = network(&value.replace("own", &node.address.to_string()));
                node.inventory.networks.insert(name.to_owned(), network);
            }
            _ => set_node(&mut node, key, value),
        }
    }
    node
}

fn network(value: &str) -> HostNetwork {
    let (address, reserved) = value.split_once('/').unwrap_or((value, ""));
    let reserved = reserved.parse().ok().into_iter().collect();
    let ports = NodePorts::new(DYNAMIC_PORTS, &reserved);
    HostNetwork { interface: "eth1".to_owned(), address: address.parse().unwrap(), ports }
}

fn set_node(node: &mut Node, key: &str, value: &str) {
    match key {
        "cpu" => node.resources.cpu_mhz = value.parse().unwrap(),
        "memory" => node.resources.memory_mb = value.parse().unwrap(),
        "disk" => node.resources.disk_mb = value.parse().unwrap(),
        "dc" => node.datacenter = value.to_owned(),
        "pool" => node.pool = value.to_owned(),
        "class" => node.class = value.to_owned(),
        "cores" => node.inventory.cores = (0..value.parse().unwrap()).collect(),
        "ports" => {
            let (first, last) = value.split_once('-').unwrap();
            node.inventory.ports.dynamic = first.parse().unwrap()..=last.parse().unwrap();
        }
        "reserved" => {
            let port = |text: &str| text.parse().unwrap();
            node.inventory.ports.reserved = value.split(',').map(|text| port(text)..=port(text)).collect();
        }
        "device" => {
            let parts: Vec<&str> = value.splitn(3, ':').collect();
            let attributes = parts.get(2).into_iter().flat_map(|all| all.split(',')).map(|pair| {
                let (key, value) = pair.split_once('=').unwrap();
                (key.to_owned(), value.replace('_', " "))
            });
            let units = (0..parts[1].parse::<u32>().unwrap()).map(|unit| format!("u{unit}")).collect();
            let device = Device { units, attributes: attributes.collect() };
            node.inventory.devices.insert(DeviceName::parse(parts[0]).unwrap(), device);
        }
        "volume" => {
            let (name, read_only) = value.strip_suffix(":ro").map_or((value, false), |name| (name, true));
            let volume = HostVolume { path: format!("/srv/{name}"), read_only };
            node.inventory.volumes.insert(name.to_owned(), volume);
        }
        "plugin" => {
            let parts: Vec<&str> = value.split(':').collect();
            node.inventory.plugins.insert(parts[0].to_owned(), plugin(&parts[1..]));
        }
        "eligible" if value == "no" => node.eligibility = Eligibility::Ineligible,
        _ => panic!("unknown node option {key}={value}"),
    }
}

fn described_job(name: &str, settings: &[&str]) -> Job {
    let mut parts = settings.split(|word| *word == "group");
    let mut job = job(name, Vec::new());
    for (key, value) in parts.next().unwrap_or_default().iter().map(|setting| setting.split_once('=').unwrap()) {
        match key {
            "dc" => job.datacenters = value.split(',').map(str::to_owned).collect(),
            "pool" => job.node_pool = value.to_owned(),
            "type" => job.kind = JobKind::parse(value).unwrap(),
            "priority" => job.priority = value.parse().unwrap(),
            "constraint" => job.constraints.push(constraint(value)),
            "affinity" => job.affinities.push(affinity(value)),
            "spread" => job.spreads.push(spread(value)),
            "depends" => job.depends_on.push(dependency(value)),
            "budget" => job.disruption = Some(DisruptionBudget { max_unavailable: value.parse().unwrap() }),
            _ => drop(job.meta.insert(key.strip_prefix("meta.").unwrap().to_owned(), value.to_owned())),
        }
    }
    job.groups = parts.map(|words| described_group(words, job.kind)).collect();
    job
}

fn described_group(words: &[&str], kind: JobKind) -> TaskGroup {
    let mut group = TaskGroup { reschedule: ReschedulePolicy::default_of(kind), ..group(words[0], 1) };
    for (key, value) in words[1..].iter().map(|setting| setting.split_once('=').unwrap()) {
        match key.split_once('.') {
            Some(("update", key)) => set_update(group.update.get_or_insert_default(), key, value),
            Some(("migrate", "time")) => group.migrate.min_healthy_time = seconds(value),
            Some(("env", key)) => drop(group.tasks[0].env.insert(key.to_owned(), value.to_owned())),
            Some(("port", label)) => {
                let (value, network) = value.split_once('@').map_or((value, None), |(value, name)| (value, Some(name)));
                match value.split_once(':') {
                    Some(("static", port)) => add_port(&mut group, label, Some(port.parse().unwrap()), None),
                    Some(("to", port)) => add_port(&mut group, label, None, Some(port.parse().unwrap())),
                    _ => add_port(&mut group, label, None, None),
                }
                let ports = &mut group.network.as_mut().unwrap().ports;
                ports.last_mut().unwrap().host_network = network.map(str::to_owned);
            }
            _ => set_group(&mut group, key, value),
        }
    }
    group
}

fn set_update(policy: &mut UpdatePolicy, key: &str, value: &str) {
    match key {
        "max_parallel" => policy.max_parallel = value.parse().unwrap(),
        "explicit" => policy.limit_explicit = Some(true),
        "canary" => policy.canary = value.parse().unwrap(),
        "order" => policy.order = UpdateOrder::parse(value).unwrap(),
        "resize" => policy.resize = value == "yes",
        "auto_revert" => policy.auto_revert = value == "yes",
        "auto_promote" => policy.auto_promote = value == "yes",
        _ => panic!("unknown option update.{key}={value}"),
    }
}

fn scaling_event(group: &TaskGroup, count: u32) -> ScalingEvent {
    ScalingEvent {
        group: group.name.clone(),
        count: Some(count),
        previous_count: group.count,
        message: String::new(),
        is_error: false,
        meta: String::new(),
        eval_id: None,
        at: Timestamp::NEVER,
        index: Index(0),
    }
}

fn autoscale(cluster: &mut Cluster, job: &str, count: u32) {
    let eval = cluster.eval(job);
    let job = cluster.catalog.jobs().get(&eval.job_id).unwrap();
    let event = scaling_event(&job.groups[0], count);
    cluster.apply(Command::Autoscale { job_id: job.id.clone(), version: job.version, event, eval }).unwrap();
}

fn scale(cluster: &mut Cluster, job: &str, count: u32) -> String {
    let eval = cluster.eval(job);
    let job_id = eval.job_id.clone();
    let event = scaling_event(&cluster.catalog.jobs().get(&job_id).unwrap().groups[0], count);
    match cluster.apply(Command::ScaleJob { job_id: job_id.clone(), event, eval, enforce_index: None }) {
        Ok(_) => format!("{job} version {}\n", cluster.catalog.jobs().get(&job_id).unwrap().version),
        Err(refusal) => format!("{refusal}\n"),
    }
}

fn drain(cluster: &mut Cluster, name: &str, deadline: &str, ignore_system: bool) {
    let deadline = match deadline {
        "off" => None,
        "never" => Some(Timestamp::NEVER),
        "force" => Some(cluster.now),
        secs => Some(cluster.now.plus(Duration::from_secs(secs.strip_suffix('s').unwrap().parse().unwrap()))),
    };
    let drain = deadline.map(|deadline| Drain { started_at: cluster.now, deadline, ignore_system });
    let node_id = cluster.node_named(name).id;
    let eligibility = Eligibility::Eligible;
    cluster.must(Command::SetNodeDrain { node_id, drain, eligibility, meta: BTreeMap::new(), evals: Vec::new() });
}

fn watch(cluster: &mut Cluster, job: &str) -> String {
    let update = cluster.step_of(cluster.catalog.deployments().latest(&id_of(job)).unwrap());
    step(cluster, job, |next| *next = update)
}

/// Applies a step to the job's deployment. Returns the deployment's new state, or why there was no step.
fn step(cluster: &mut Cluster, job: &str, change: impl FnOnce(&mut DeploymentUpdate)) -> String {
    let id = id_of(job);
    let mut update = DeploymentUpdate::of(cluster.catalog.deployments().latest(&id).unwrap().id);
    change(&mut update);
    if !update.changes_nothing() {
        let eval = cluster.eval(job);
        if let Err(refusal) = cluster.apply(Command::UpdateDeployment { update, eval }) {
            return format!("{refusal}\n");
        }
    }
    let deployment = cluster.catalog.deployments().latest(&id).unwrap();
    let mut out =
        format!("v{} {}: {}\n", deployment.job_version, deployment.status.as_str(), deployment.status_description);
    for (name, group) in &deployment.groups {
        let placed = group.placed;
        let healthy = group.healthy;
        let unhealthy = group.unhealthy;
        let canaries = if group.desired_canaries > 0 {
            format!(", {} canaries, promoted {}", group.desired_canaries, group.promoted)
        } else {
            String::new()
        };
        let total = group.desired_total;
        writeln!(out, "  {name}: {placed} placed, {healthy} of {total} healthy, {unhealthy} unhealthy{canaries}")
            .unwrap();
    }
    out
}

fn set_group(group: &mut TaskGroup, key: &str, value: &str) {
    match key {
        "migrate" => group.migrate.max_parallel = value.parse().unwrap(),
        "count" => group.count = value.parse().unwrap(),
        "cpu" => group.tasks[0].resources.cpu_mhz = value.parse().unwrap(),
        "memory" => group.tasks[0].resources.memory_mb = value.parse().unwrap(),
        "disk" => group.disk_mb = value.parse().unwrap(),
        "sticky" => group.disk_sticky = value == "yes",
        "command" => {
            group.tasks[0].driver = TaskDriver::Exec(ExecConfig { command: value.to_owned(), ..ExecConfig::default() })
        }
        "cores" => {
            group.tasks[0].resources.cores = value.parse().unwrap();
            group.tasks[0].resources.cpu_mhz = 0;
        }
        "device" => group.tasks[0].devices.push(device(value)),
        "volume" => add_volume(group, value),
        "cache" => drop(group.meta.insert("mesh.cache".to_owned(), value.to_owned())),
        "csi" => group.volumes.push(csi_volume(value)),
        "vault" => group.tasks[0].vault = Some(VaultAccess::default()),
        "intentions" => {
            let meta = BTreeMap::from([("mesh.intentions".to_owned(), value.to_owned())]);
            group.services.push(Service { meta, ..Service::named("guarded", None) });
        }
        "identity" => group.tasks[0].identities.push(WorkloadIdentity::named(value, &[], None)),
        "constraint" => group.constraints.push(constraint(value)),
        "affinity" => group.affinities.push(affinity(value)),
        "spread" => group.spreads.push(spread(value)),
        "network" => {
            group.network.get_or_insert_with(|| Network::of(NetworkMode::Bridge, Vec::new())).mode = NetworkMode::Bridge
        }
        "reschedule" => group.reschedule = reschedule(value),
        "attempts" => {
            let (attempts, interval) = value.split_once('/').unwrap();
            let attempts = attempts.parse().unwrap();
            let interval = seconds(interval);
            group.reschedule = ReschedulePolicy { attempts, interval, unlimited: false, ..group.reschedule };
        }
        "scaling" => {
            let (min, max) = value.split_once('-').unwrap();
            let min = min.parse().unwrap();
            let max = max.parse().unwrap();
            group.scaling =
                Some(Scaling { min, max, enabled: true, policy: "{}".to_owned(), keeps_count: true, auto: None });
        }
        "to_zero" => {
            add_port(group, "http", None, None);
            group.services.push(Service { port_label: Some("http".to_owned()), ..checked_service("web") });
            let auto = Some(Box::default());
            group.scaling =
                Some(Scaling { min: 0, max: 1, enabled: true, policy: "{}".to_owned(), keeps_count: true, auto });
        }
        "lost_after" => group.disconnect.lost_after = seconds(value),
        "replace" => group.disconnect.replace = value != "no",
        "reconcile" => group.disconnect.reconcile = Reconcile::parse(value).unwrap(),
        "service" => group.services.push(checked_service(value)),
        _ => panic!("unknown group option {key}={value}"),
    }
}

fn device(text: &str) -> DeviceRequest {
    let parts: Vec<&str> = text.splitn(3, ':').collect();
    let rule = parts.get(2).map(|text| text.replace('_', " "));
    let is_affinity = rule.as_ref().is_some_and(|text| text.split('|').count() == 4);
    DeviceRequest {
        name: parts[0].to_owned(),
        count: parts[1].parse().unwrap(),
        constraints: rule.iter().filter(|_| !is_affinity).map(|text| constraint(text)).collect(),
        affinities: rule.iter().filter(|_| is_affinity).map(|text| affinity(text)).collect(),
    }
}

fn volume(text: &str) -> VolumeRequest {
    let mut parts = text.split(':');
    let source = parts.next().unwrap().to_owned();
    let marks: Vec<&str> = parts.collect();
    VolumeRequest {
        name: source.clone(),
        source,
        read_only: marks.contains(&"ro"),
        per_alloc: marks.contains(&"per_alloc"),
        access: if marks.contains(&"single") { VolumeAccess::SingleWriter } else { VolumeAccess::Writer },
        sticky: marks.contains(&"sticky"),
        ..fixtures::volume_request()
    }
}

fn add_volume(group: &mut TaskGroup, text: &str) {
    let request = volume(text);
    if text.ends_with(":mounted") {
        let propagation = model::Propagation::Private;
        let volume = request.name.clone();
        let destination = "/data".to_owned();
        group.tasks[0].volume_mounts.push(model::VolumeMount { volume, destination, read_only: false, propagation });
    }
    group.volumes.push(request);
}

fn csi_volume(text: &str) -> VolumeRequest {
    let mode = text.split(':').nth(1).and_then(|mode| VolumeKind::Csi.parse_access(mode)).unwrap();
    VolumeRequest { kind: VolumeKind::Csi, access: mode, ..volume(text) }
}

fn constraint(text: &str) -> Constraint {
    let parts: Vec<&str> = text.splitn(3, '|').collect();
    Constraint {
        attribute: parts[0].to_owned(),
        operator: Operator::parse(parts[1]).unwrap(),
        value: parts.get(2).copied().unwrap_or_default().to_owned(),
    }
}

fn affinity(text: &str) -> Affinity {
    let parts: Vec<&str> = text.split('|').collect();
    let operator = Operator::parse(parts[1]).unwrap();
    Affinity { attribute: parts[0].to_owned(), operator, value: parts[2].to_owned(), weight: parts[3].parse().unwrap() }
}

fn spread(text: &str) -> Spread {
    let mut parts = text.split('|');
    let attribute = parts.next().unwrap().to_owned();
    let weight = parts.next().map_or(100, |weight| weight.parse().unwrap());
    let target = |text: &str| {
        let (value, percent) = text.split_once(':').unwrap();
        (value.to_owned(), percent.parse().unwrap())
    };
    Spread {
        attribute,
        weight,
        targets: parts.next().map_or_else(BTreeMap::new, |all| all.split(',').map(target).collect()),
    }
}

fn dependency(text: &str) -> Dependency {
    let (job, group) = text.split_once('/').map_or((text, None), |(job, group)| (job, Some(group.to_owned())));
    Dependency { job: job.to_owned(), group }
}

/// Parses `never`, or for example `exponential:30s:1h` for unlimited attempts.
fn reschedule(text: &str) -> ReschedulePolicy {
    if text == "never" {
        return ReschedulePolicy::NEVER;
    }
    let mut parts = text.split(':');
    let delay_function = DelayFunction::parse(parts.next().unwrap()).unwrap();
    let delay = seconds(parts.next().unwrap());
    let max_delay = parts.next().map_or(Duration::ZERO, seconds);
    ReschedulePolicy { delay_function, delay, max_delay, ..ReschedulePolicy::SERVICE }
}

fn seconds(text: &str) -> Duration {
    Duration::from_secs(text.strip_suffix('s').unwrap().parse().unwrap())
}

fn set(cluster: &mut Cluster, what: &str, values: &[&str]) {
    match what {
        "algorithm" => cluster.settings.algorithm = Algorithm::parse(values[0]).unwrap(),
        "preemption" => {
            let allowed = |kind: JobKind| values.contains(&kind.as_str());
            cluster.settings.preemption = Preemption {
                service: allowed(JobKind::Service),
                batch: allowed(JobKind::Batch),
                system: allowed(JobKind::System),
                sysbatch: allowed(JobKind::Sysbatch),
            };
        }
        _ => panic!("unknown setting {what:?}"),
    }
}

fn rebalance(cluster: &Cluster, most: usize) -> String {
    let jobs: Vec<_> = cluster.catalog.jobs().iter().cloned().collect();
    let moves = scheduler::rebalance(&cluster.state(), &jobs, &cluster.settings, most, cluster.seed);
    let line = |step: &scheduler::Move| {
        let alloc = cluster.catalog.allocs().get(step.alloc).unwrap();
        let to = cluster.catalog.nodes().get(step.to).unwrap();
        format!(
            "{} from {} to {}: {:.2} instead of {:.2}\n",
            alloc.name(),
            alloc.node_name,
            to.name,
            step.new_score,
            step.current_score
        )
    };
    if moves.is_empty() { "nothing to move\n".to_owned() } else { moves.iter().map(line).collect() }
}

fn moved(cluster: &mut Cluster, names: &[&str]) -> String {
    let chosen: Vec<_> = names.iter().map(|name| newest_named(cluster, name)).collect();
    cluster.moving = chosen.iter().map(|alloc| alloc.id).collect();
    let text = plan(cluster, &chosen[0].job_id().to_string());
    cluster.moving.clear();
    text
}

fn retry(cluster: &mut Cluster, job: &str) -> String {
    cluster.retries_failed = true;
    let eval = cluster.eval(job);
    cluster.must(Command::UpsertEvals(vec![eval.clone()]));
    let plan = cluster.plan(&eval);
    cluster.retries_failed = false;
    cluster.must(Command::ApplyPlan { plan: Box::new(plan.clone()), follow_up: None });
    let placed = plan.placements.iter().map(|alloc| format!("place {} on {}\n", alloc.name(), alloc.node_name));
    if plan.placements.is_empty() { "nothing to try again\n".to_owned() } else { placed.collect() }
}

fn why(cluster: &Cluster, alloc: &str) -> String {
    let alloc = newest_named(cluster, alloc);
    let metrics = alloc.metrics.as_ref().unwrap();
    let nodes = &metrics.nodes;
    let mut out = format!("{} nodes, {} filtered, {} exhausted\n", nodes.evaluated, nodes.filtered, nodes.exhausted);
    let classes = nodes.classes_filtered.iter().chain(&nodes.classes_exhausted);
    classes.for_each(|(class, count)| writeln!(out, "  {count} of class {class}").unwrap());
    let reasons = nodes.constraints_filtered.iter().chain(&nodes.dimensions_exhausted);
    reasons.for_each(|(reason, count)| writeln!(out, "  {count} {reason}").unwrap());
    for node in &metrics.scores {
        write!(out, "{}:", cluster.catalog.nodes().get(node.node_id).unwrap().name).unwrap();
        node.parts.iter().for_each(|(part, score)| write!(out, " {} {:.2}", part.as_str(), score.as_f64()).unwrap());
        writeln!(out, " = {:.2}", node.mean()).unwrap();
    }
    out
}

fn scores(cluster: &mut Cluster, job: &str) -> String {
    let eval = cluster.eval(job);
    let state = cluster.state();
    let spec = cluster.catalog.jobs().get(&eval.job_id).unwrap();
    let view = cluster.view(&state, &eval);
    let mut out = String::new();
    for group in &spec.groups {
        for verdict in scheduler::explain_nodes(&view, spec, group, cluster.seed) {
            write!(out, "{} {}:", group.name, verdict.node_name).unwrap();
            let parts = verdict.score_parts.iter().map(|(part, score)| format!(" {} {score:.2}", part.as_str()));
            let reasons = verdict.filtered.iter().map(|reason| format!(" [{reason}]"));
            let exhausted = verdict.exhausted.iter().map(|dimension| format!(" {dimension} exhausted"));
            let all: String = parts.chain(reasons).chain(exhausted).collect();
            let total = verdict.score.map_or(String::new(), |score| format!(" = {score:.2}"));
            writeln!(out, "{all}{total}").unwrap();
        }
    }
    out
}

fn node_status(text: &str) -> NodeStatus {
    match text {
        "ready" => NodeStatus::Ready,
        "suspect" => NodeStatus::Suspect,
        "disconnected" | "held" => NodeStatus::Disconnected,
        "down" => NodeStatus::Down,
        _ => panic!("unknown status {text:?}"),
    }
}

fn register(cluster: &mut Cluster, job: Job) -> String {
    let id = job.id.clone();
    let eval = cluster.eval(&id.to_string());
    if let Err(refusal) = cluster.apply(Command::RegisterJob { job: Box::new(job), eval, enforce_index: None }) {
        return format!("refused: {refusal}\n");
    }
    format!("{id} version {}\n", cluster.catalog.jobs().get(&id).unwrap().version)
}

fn report(cluster: &mut Cluster, name: &str, status: &str) {
    let (client, health) = match status {
        "pending" => (ClientStatus::Pending, Health::Critical),
        "running" => (ClientStatus::Running, Health::Passing),
        "unhealthy" => (ClientStatus::Running, Health::Critical),
        "failed" => (ClientStatus::Failed, Health::Critical),
        "complete" | "cut-off" => (ClientStatus::Complete, Health::Critical),
        _ => panic!("unknown status {status:?}"),
    };
    let wanted: Vec<_> = match name {
        "*" => cluster.live().iter().map(|alloc| alloc.id).collect(),
        "stopping" => {
            let stopping = |alloc: &&Arc<Allocation>| alloc.desired == DesiredStatus::Stop;
            cluster.live().iter().filter(stopping).map(|alloc| alloc.id).collect()
        }
        name => vec![newest_named(cluster, name).id],
    };
    let reason = if status == "cut-off" { STOPPED_AFTER_DISCONNECT } else { "" };
    wanted.into_iter().for_each(|id| cluster.report(id, client, health, reason));
}

fn report_image_volume(cluster: &mut Cluster, name: &str, state: &str) {
    let alloc = newest_named(cluster, name);
    let client = if state == "saved" { ClientStatus::Complete } else { ClientStatus::Running };
    let mut update = common::update(&alloc, client, Health::Passing, cluster.now);
    let findings =
        model::Findings { has_image_volumes: true, has_written_image_volumes: state != "empty", ..Default::default() };
    for (_, task) in update.task_states.iter_mut() {
        task.findings = Some(findings.clone().into());
    }
    let epoch = cluster.catalog.nodes().get(alloc.node_id).unwrap().epoch;
    cluster.must(Command::UpdateAllocs { node_id: alloc.node_id, epoch, updates: vec![update], evals: Vec::new() });
}

fn want_restart(cluster: &mut Cluster, name: &str, kind: &str) {
    let kind = match kind {
        "reload" => model::RestartKind::Reload,
        "reschedule" => model::RestartKind::Reschedule,
        _ => model::RestartKind::Task,
    };
    let restart = model::PendingRestart { kind, reason: "a template changed".to_owned(), deadline: Timestamp::NEVER };
    for alloc in if name == "*" { cluster.live() } else { vec![newest_named(cluster, name)] } {
        report_tasks(cluster, &alloc, Health::Passing, |task| task.pending_restart = Some(Box::new(restart.clone())));
    }
}

fn restarted(cluster: &mut Cluster, name: &str, status: &str) {
    let health = if status == "running" { Health::Passing } else { Health::Critical };
    let now = cluster.now;
    let alloc = newest_named(cluster, name);
    report_tasks(cluster, &alloc, health, |task| {
        task.pending_restart = None;
        task.restarts += 1;
        task.last_restart = now;
        task.started_at = now;
    });
}

fn reloaded(cluster: &mut Cluster, name: &str, state: &str) {
    let now = cluster.now;
    let alloc = newest_named(cluster, name);
    report_tasks(cluster, &alloc, Health::Passing, |task| {
        let reload = task.reload.get_or_insert_default();
        if task.pending_restart.take().is_some() {
            reload.begin_permitted();
        }
        if state == "verified" {
            reload.verified_at = now;
        }
    });
}

/// Reports a running allocation with a change to each of its tasks.
fn report_tasks(cluster: &mut Cluster, alloc: &Allocation, health: Health, change: impl Fn(&mut model::TaskState)) {
    let mut update = common::update(alloc, ClientStatus::Running, health, cluster.now);
    update.task_states = alloc.task_states.clone();
    for (_, task) in update.task_states.iter_mut() {
        change(task);
    }
    let epoch = cluster.catalog.nodes().get(alloc.node_id).unwrap().epoch;
    cluster.must(Command::UpdateAllocs { node_id: alloc.node_id, epoch, updates: vec![update], evals: Vec::new() });
}

/// The newest allocation with a name such as `web.api[0]`.
fn newest_named(cluster: &Cluster, name: &str) -> Arc<Allocation> {
    let is_named = |alloc: &&Arc<Allocation>| {
        [alloc.name(), format!("{}@{}", alloc.name(), alloc.node_name)].contains(&name.to_owned())
    };
    let named = cluster.catalog.allocs().iter().filter(is_named);
    named.max_by_key(|alloc| (alloc.created_at_index, alloc.id)).unwrap_or_else(|| panic!("no {name}")).clone()
}

fn plan(cluster: &mut Cluster, job: &str) -> String {
    let names: Vec<_> = cluster.catalog.allocs().iter().map(|alloc| (alloc.id, alloc.clone())).collect();
    let name = |id| names.iter().find(|(known, _)| *known == id).map(|(_, alloc)| alloc).unwrap();
    let (plan, applied, eval) = cluster.plan_and_apply(job);
    let mut out = String::new();
    for stop in &plan.stops {
        let alloc = name(stop.alloc_id);
        let how = stop.client.map_or(String::new(), |client| format!(", {}", client.as_str()));
        writeln!(out, "stop {} on {}{how}: {}", alloc.name(), alloc.node_name, stop.reason).unwrap();
    }
    for id in &plan.restarts {
        writeln!(out, "restart {}", name(*id).name()).unwrap();
    }
    for id in &plan.in_place {
        writeln!(out, "in place {} on {}", name(*id).name(), name(*id).node_name).unwrap();
    }
    for alloc in &plan.placements {
        write!(out, "place {} v{} on {}", alloc.name(), alloc.job.version, alloc.node_name).unwrap();
        let dynamic =
            |port: u16| if (20_000..=32_000).contains(&port) { "dynamic".to_owned() } else { port.to_string() };
        for port in &alloc.ports {
            let at = port.address.map(|address| format!("{address}:")).unwrap_or_default();
            write!(out, " {}={at}{}", port.label, dynamic(port.host_port)).unwrap();
        }
        for (task, cores) in alloc.grants.iter().flat_map(|grants| &grants.cores) {
            write!(out, " {task}: cores {}", words(cores)).unwrap();
        }
        for granted in alloc.grants.iter().flat_map(|grants| &grants.devices) {
            write!(out, " {}: {} {}", granted.task, granted.device, words(&granted.units)).unwrap();
        }
        let again = if alloc.reschedules > 0 { format!(" reschedule {}", alloc.reschedules) } else { String::new() };
        writeln!(out, "{again}").unwrap();
    }
    out += &unplaced(cluster, &plan);
    out += &conclusion(&applied, &eval);
    // If the plan requests another evaluation at once, that one may have more to do.
    if plan.follow_up_at != Some(cluster.now) {
        out += &second_plan(cluster, job);
    }
    out
}

fn changes(cluster: &mut Cluster, job: &str) -> String {
    let eval = cluster.eval(job);
    let state = cluster.state();
    let job = cluster.catalog.jobs().get(&eval.job_id).map(Arc::as_ref);
    let (_, changes) = scheduler::explain(&cluster.view(&state, &eval), &eval, job, cluster.now, cluster.seed);
    let of_group = |(group, changes): (&String, &scheduler::GroupChanges)| {
        let scheduler::GroupChanges { ignore, place, destructive, canary, .. } = changes;
        format!("{group}: {ignore} ignored, {place} placed, {destructive} replaced, {canary} canaries\n")
    };
    changes.iter().map(of_group).collect()
}

fn words(items: &BTreeSet<impl ToString>) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn unplaced(cluster: &Cluster, plan: &Plan) -> String {
    let mut out = String::new();
    for (group, failure) in &plan.failures {
        let nodes = &failure.nodes;
        let counts = (nodes.evaluated, nodes.filtered, nodes.exhausted);
        writeln!(out, "no place for {group}: {} nodes, {} filtered, {} exhausted", counts.0, counts.1, counts.2)
            .unwrap();
        let reasons = nodes.constraints_filtered.iter().chain(&nodes.dimensions_exhausted);
        reasons.for_each(|(reason, nodes)| writeln!(out, "  {nodes} {reason}").unwrap());
        if let Some(over) = &failure.over_quota {
            writeln!(out, "  quota {}: {}", over.quota, over.limits.join(", ")).unwrap();
        }
        writeln!(out, "  queued {}, {} failed alike", plan.queued[group], failure.coalesced).unwrap();
    }
    if let Some(time) = plan.follow_up_at {
        writeln!(out, "again in {}s", time.since(cluster.now).as_secs()).unwrap();
    }
    out
}

fn conclusion(applied: &Applied, eval: &Evaluation) -> String {
    let mut out = format!("{}\n", eval.status.as_str());
    if !applied.dropped.is_empty() {
        writeln!(out, "dropped {}", applied.dropped.len()).unwrap();
    }
    out
}

fn second_plan(cluster: &mut Cluster, job: &str) -> String {
    let again = cluster.eval(job);
    let plan = cluster.plan(&again);
    if plan.is_noop() {
        return String::new();
    }
    let changes = [plan.placements.len(), plan.stops.len(), plan.in_place.len()];
    format!("a second plan is not empty: {changes:?} placed, stopped and updated\n")
}

fn allocs(cluster: &Cluster) -> String {
    let mut lines: Vec<String> = cluster
        .live()
        .iter()
        .map(|alloc| {
            let desired = alloc.desired.as_str();
            let client = alloc.client.as_str();
            format!("{} v{} on {} {desired} {client}\n", alloc.name(), alloc.job.version, alloc.node_name)
        })
        .collect();
    lines.sort();
    lines.concat()
}

#[test]
fn the_next_volume_moves_when_the_last_successor_has_proven_itself() {
    let mut world = common::Cluster::new(1);
    let group = common::group("db", 2);
    world.register_node(common::node("n1"));
    world.register_job(common::job("db", vec![group.clone()]));
    world.plan_and_apply("db");
    for alloc in world.live() {
        world.report(alloc.id, ClientStatus::Running, Health::Passing, "");
    }
    let live = world.live();
    let mut stopped = model::Allocation::clone(&live[0]);
    stopped.desired = model::DesiredStatus::Stop;
    stopped.desired_description = model::VOLUME_MOVING.to_owned();

    let later = world.now.plus(group.migrate.min_healthy_time);
    assert!(scheduler::may_stop_for_move(&group, &live[1], &[&live[0]], world.now));
    assert!(!scheduler::may_stop_for_move(&group, &live[1], &[&stopped], later));
    assert!(!scheduler::may_stop_for_move(&group, &live[1], &[&stopped, &live[0]], world.now));
    assert!(scheduler::may_stop_for_move(&group, &live[1], &[&stopped, &live[0]], later));
}

//! Tests of the manager with faulty disks, engines and registries.

use super::reports::unknown_alloc_report;
use super::*;
use crate::cni::Cni;
use crate::csi::Csi;
use crate::task_files::Sources;
use crate::{Allocs, Cores, LaunchLimiter};
use agent_core::checks::CheckPool;
use agent_core::config::{CniDirectories, GcLimits};
use agent_core::datapath::{AllocNetwork, DataPath, NetError, NetworkRequest};
use agent_core::fixtures::{Disk, NoMesh, allocation};
use agent_core::node::data_dir::DataDir;
use agent_core::node::store::LocalState;
use agent_core::util::api_socket::TaskApi;
use agent_core::util::random::Jitter;
use drivers::{Driver, IsLive, Launch, Launcher, PrepareError, RawExec, TaskSpec};
use futures::future::BoxFuture;
use model::{
    AllocUpdate, ClientStatus, DesiredStatus, DeviceName, DriverStatus, GrantedDevice, Grants, RoutingSnapshot,
    TaskPhase, TaskState,
};
use nomad_api::routes::RouteReport;
use std::future::pending;

struct HostOnly;

impl DataPath for HostOnly {
    fn create_network(&self, _: AllocId, _: NetworkRequest) -> BoxFuture<'_, Result<AllocNetwork, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }

    fn create_netns(&self, _: AllocId) -> BoxFuture<'_, Result<AllocNetwork, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }

    fn remove_network(&self, _: AllocId) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }

    fn retain_networks(&self, _: Vec<AllocId>) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }

    fn set_routing(&self, _: RoutingSnapshot) -> BoxFuture<'_, Result<(), NetError>> {
        Box::pin(async { Ok(()) })
    }

    fn report(&self) -> BoxFuture<'_, Result<RouteReport, NetError>> {
        Box::pin(async { Ok(RouteReport::default()) })
    }
}

/// Simulates `raw_exec` with an engine that never answers, and a registry that hangs for SLOW tasks and
/// refuses BROKEN ones.
struct HangingDriver;

impl Driver for HangingDriver {
    fn name(&self) -> &'static str {
        "raw_exec"
    }

    fn fingerprint(&self) -> DriverStatus {
        RawExec { enabled: true }.fingerprint()
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        RawExec { enabled: true }.prepare(launch)
    }

    fn fetch<'a>(
        &'a self,
        spec: &'a TaskSpec,
        _: Arc<images::Progress>,
    ) -> BoxFuture<'a, Result<drivers::Fetched, drivers::FetchError>> {
        Box::pin(async {
            assert!(!spec.env.contains_key("BROKEN"), "out of bounds");
            if spec.env.contains_key("SLOW") { pending().await } else { Ok(drivers::Fetched::default()) }
        })
    }

    fn collect_garbage<'a>(&'a self, _: &'a str, _: IsLive<'a>) -> BoxFuture<'a, Vec<String>> {
        Box::pin(pending())
    }
}

struct Harness {
    dir: tempfile::TempDir,
    disk: Disk,
    allocs: Allocs,
}

impl Drop for Harness {
    fn drop(&mut self) {
        crate::task_files::unmount_secrets_of_ended(&self.dir.path().join("alloc"), |_| false);
    }
}

impl Harness {
    /// Tasks only get as far as their supervisors, which cannot be started. One start at a time is allowed.
    async fn new() -> Self {
        let disk = Disk::default();
        let store = disk.open_store();
        Self::with_store(disk, store, None).await
    }

    async fn with_store(disk: Disk, store: Store, rebooted: Option<String>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let context = AllocContext {
            volume_holds: Default::default(),
            port_claims: Default::default(),
            node: watch::Sender::new(Arc::new(agent_core::fixtures::node())).subscribe(),
            launcher: Launcher::new("/nowhere/meshctl"),
            drivers: vec![Box::new(HangingDriver)],
            cluster_dns: None,
            allow_caps: BTreeMap::new(),
            data_path: Arc::new(HostOnly),
            drain_grace: Duration::ZERO,
            kill_timeout_max: Duration::from_secs(30),
            jitter: Jitter::seeded(1),
            checks: CheckPool::start(),
            launches: LaunchLimiter::with_permits(1),
            cores: Cores::default(),
            gc: GcLimits { disk_usage_max: 100.0, inode_usage_max: 100.0, ..Default::default() },
            disk_limits: config::DiskLimits::Off,
            container_disk_limits: false,
            csi: Csi::new(data.root(), None),
            cni: Cni::new(data.root(), CniDirectories::default()),
            service_mesh: Arc::new(NoMesh),
            task_api: TaskApi::new().0,
            log_shipper: Default::default(),
            sources: Sources {
                routing: watch::channel(None).1,
                cluster: None,
                policy: artifact::Policy::default(),
                template_wait: None,
                vault: None,
            },
            rebooted,
            data_dir: data,
        };
        let allocs = Allocs::start(context, store).await.unwrap();
        Self { dir, disk, allocs }
    }

    async fn wait(&self, what: &str, condition: impl Fn(&AllocReports) -> bool) {
        let mut reports = self.allocs.reports();
        let waited =
            tokio::time::timeout(Duration::from_secs(20), reports.wait_for(|reports| condition(reports))).await;
        assert!(waited.is_ok(), "timed out waiting for {what}: {:#?}", self.allocs.reports().borrow());
    }
}

fn has_attempted_start(alloc: &Allocation) -> impl Fn(&AllocReports) -> bool + use<> {
    let id = alloc.id;
    move |reports| {
        let events = reports.get(&id).into_iter().flat_map(|update| &update.task_states["server"].events);
        events.into_iter().any(|event| event.kind == "Driver Failure" && event.message.contains("/nowhere/meshctl"))
    }
}

#[tokio::test]
async fn an_allocation_blocked_by_a_full_disk_reports_why_and_starts_later() {
    let harness = Harness::new().await;
    let alloc = allocation(1);
    harness.disk.cut_after(0);
    harness.allocs.push(Generation(1), vec![alloc.clone()]).await;
    let waits = |reports: &AllocReports| {
        let status =
            reports.get(&alloc.id).map(|update| (update.client, update.client_description.contains("free space")));
        status == Some((ClientStatus::Pending, true))
    };
    harness.wait("the reason for pending", waits).await;
    assert!(harness.disk.has_failed());
    harness.disk.repair();
    harness.wait("a start", has_attempted_start(&alloc)).await;
}

#[tokio::test]
async fn a_hanging_engine_does_not_block_starts() {
    let harness = Harness::new().await;
    for number in 1..4 {
        let alloc = allocation(number);
        harness.allocs.push(Generation(number as u64), vec![alloc.clone()]).await;
        harness.wait("a start", has_attempted_start(&alloc)).await;
    }
}

#[tokio::test]
async fn an_image_pull_blocks_no_other_task_and_is_canceled_on_stop() {
    let harness = Harness::new().await;
    let mut slow = allocation(1);
    let quick = allocation(2);
    let task = &mut Arc::make_mut(&mut slow.job).groups[0].tasks[0];
    task.env.insert("SLOW".to_owned(), "1".to_owned());
    harness.allocs.push(Generation(1), vec![slow.clone()]).await;
    let has_event = |reports: &AllocReports| {
        let events = reports.get(&slow.id).into_iter().flat_map(|update| &update.task_states["server"].events);
        events.into_iter().any(|event| event.message == "Downloading image")
    };
    harness.wait("the download event", has_event).await;
    harness.allocs.push(Generation(2), vec![slow.clone(), quick.clone()]).await;
    harness.wait("a start beside it", has_attempted_start(&quick)).await;
    let stopped = Allocation { desired: DesiredStatus::Stop, ..slow.clone() };
    harness.allocs.push(Generation(3), vec![stopped, quick]).await;
    harness.wait("the end", |reports| reports[&slow.id].client == ClientStatus::Complete).await;
}

#[tokio::test]
async fn a_panic_during_launch_fails_only_that_start() {
    let harness = Harness::new().await;
    let mut broken = allocation(1);
    let task = &mut Arc::make_mut(&mut broken.job).groups[0].tasks[0];
    task.env.insert("BROKEN".to_owned(), "1".to_owned());
    harness.allocs.push(Generation(1), vec![broken.clone()]).await;
    let has_event = |reports: &AllocReports| {
        let events = reports.get(&broken.id).into_iter().flat_map(|update| &update.task_states["server"].events);
        events.into_iter().any(|event| event.kind == "Driver Failure" && event.message.contains("out of bounds"))
    };
    harness.wait("the failure event", has_event).await;
    let stopped = Allocation { desired: DesiredStatus::Stop, ..broken.clone() };
    harness.allocs.push(Generation(2), vec![stopped]).await;
    harness.wait("the end", |reports| reports[&broken.id].client.is_terminal()).await;
}

#[tokio::test]
async fn an_allocation_whose_runner_panicked_can_still_be_stopped() {
    let harness = Harness::new().await;
    let mut broken = allocation(1);
    // Such a delay overflows, which no job file can bring about.
    Arc::make_mut(&mut broken.job).groups[0].restart.delay = Duration::MAX;
    harness.allocs.push(Generation(1), vec![broken.clone()]).await;
    harness.wait("its start", |reports| reports.contains_key(&broken.id)).await;
    let is_answered = |error: &http_util::HttpError| !format!("{error:?}").contains("or has terminated");
    while harness.allocs.task(broken.id, None).await.err().is_none_or(|error| is_answered(&error)) {}
    let stopped = Allocation { desired: DesiredStatus::Stop, ..broken.clone() };
    harness.allocs.push(Generation(2), vec![stopped]).await;
    harness.wait("the end", |reports| reports[&broken.id].client.is_terminal()).await;
}

#[tokio::test]
async fn shutdown_waits_for_tasks_and_starts_no_new_allocations() {
    let harness = Harness::new().await;
    let known = allocation(1);
    let late = allocation(2);
    harness.allocs.push(Generation(1), vec![known.clone()]).await;
    harness.wait("a start", has_attempted_start(&known)).await;
    harness.allocs.shut_down().await;
    // More than fit into the queue, so that the first has been dealt with.
    for generation in 2..8 {
        harness.allocs.push(Generation(generation), vec![known.clone(), late.clone()]).await;
    }
    let all = harness.allocs.list().await;
    assert_eq!(all.iter().map(|one| one.alloc.id).collect::<Vec<_>>(), [known.id]);
    let stopped = Allocation { desired: DesiredStatus::Stop, ..known.clone() };
    harness.allocs.push(Generation(8), vec![stopped, late]).await;
    harness.wait("the end", |reports| reports[&known.id].client.is_terminal()).await;
}

#[tokio::test]
async fn gc_keeps_a_sticky_disk_for_the_replacement() {
    let harness = Harness::new().await;
    let mut sticky = allocation(1);
    let plain = allocation(2);
    Arc::make_mut(&mut sticky.job).groups[0].disk_sticky = true;
    let both = [sticky, plain];
    harness.allocs.push(Generation(1), both.to_vec()).await;
    harness.wait("their starts", |reports| both.iter().all(|alloc| has_attempted_start(alloc)(reports))).await;
    let stopped = both.iter().map(|alloc| Allocation { desired: DesiredStatus::Stop, ..alloc.clone() });
    harness.allocs.push(Generation(2), stopped.collect()).await;
    let have_ended = |reports: &AllocReports| both.iter().all(|alloc| reports[&alloc.id].client.is_terminal());
    harness.wait("their ends", have_ended).await;
    harness.allocs.push(Generation(3), Vec::new()).await;
    harness.wait("nothing", |reports| reports.is_empty()).await;
    harness.allocs.collect_garbage().await;
    let is_there = |alloc: &Allocation| harness.dir.path().join("alloc").join(alloc.id.to_string()).exists();
    assert_eq!(both.each_ref().map(is_there), [true, false]);
}

#[tokio::test]
async fn a_task_waits_for_its_device_without_failing() {
    let harness = Harness::new().await;
    let mut alloc = allocation(1);
    let device = DeviceName { vendor: "v".to_owned(), kind: "gpu".to_owned(), model: "m".to_owned() };
    let units = ["/dev/no-such-gpu".to_owned()].into();
    let devices = vec![GrantedDevice { task: "server".to_owned(), device, units }];
    alloc.grants = Some(Box::new(Grants { devices, ..Grants::default() }));
    harness.allocs.push(Generation(1), vec![alloc.clone()]).await;
    let waits = |reports: &AllocReports| {
        let events = reports.get(&alloc.id).into_iter().flat_map(|update| &update.task_states["server"].events);
        events.into_iter().any(|event| event.kind == "Restarting" && event.message.contains("node is not ready"))
    };
    harness.wait("the retry event", waits).await;
}

#[tokio::test]
async fn a_hanging_engine_holds_no_launch_permits_of_other_drivers() {
    let launches = LaunchLimiter::with_permits(1);
    let _hanging = launches.acquire("docker").await;
    let others = async { (launches.acquire("exec").await, launches.acquire("podman").await) };
    assert!(
        tokio::time::timeout(Duration::from_secs(10), others).await.is_ok(),
        "other drivers have their own permits"
    );
}

#[tokio::test]
async fn boot_id_is_persisted_only_after_the_lost_tasks() {
    let disk = Disk::default();
    let alloc = allocation(1);
    let of = |phase| {
        let state = TaskState { phase, ..TaskState::default() };
        [("server".to_owned(), state)].into()
    };
    let running = AllocUpdate {
        client: ClientStatus::Running,
        task_states: of(TaskPhase::Running),
        ..unknown_alloc_report(&alloc)
    };
    let store = disk.open_store();
    store.save_boot_id("one").unwrap();
    store.save_allocs(std::slice::from_ref(&alloc)).unwrap();
    store.save_reports(&[(Arc::new(running), LocalState::default())]).unwrap();
    let observer = store.clone();
    let seen = tokio::task::spawn_blocking(move || {
        while observer.is_new_boot("two").unwrap() {}
        observer.allocs().unwrap().remove(&alloc.id).unwrap().reported.unwrap()
    });
    let _bench = Harness::with_store(disk, store, Some("two".to_owned())).await;
    let seen = tokio::time::timeout(Duration::from_secs(20), seen).await.expect("the boot id is stored").unwrap();
    assert_ne!(seen.task_states["server"].phase, TaskPhase::Running);
}

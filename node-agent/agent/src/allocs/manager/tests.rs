//! Tests of the manager with faulty disks, engines and registries.

use super::*;
use crate::allocs::fixtures::allocation;
use crate::allocs::{Allocs, Cores, GarbageLimits, Launches, LocalState};
use crate::checks::CheckPool;
use crate::cni::{Cni, CniDirectories};
use crate::csi::Csi;
use crate::datadir::DataDir;
use crate::datapath::{DataPath, Needs, Place};
use crate::entropy::Jitter;
use crate::files::Sources;
use crate::service_mesh::ServiceMesh;
use crate::store::power::{self, Disk};
use crate::task_api::TaskApi;
use drivers::{Driver, Launch, Launcher, Lives, PrepareError, RawExec, TaskSpec};
use futures::future::BoxFuture;
use model::{DeviceName, DriverStatus, GrantedDevice, Grants, RoutingSnapshot};
use std::future::pending;
use wire::routes::RouteReport;

struct HostOnly;

impl DataPath for HostOnly {
    fn create(&self, _: AllocId, _: Needs) -> BoxFuture<'_, Result<Place, String>> {
        Box::pin(async { Err("there is no network".to_owned()) })
    }

    fn seclude(&self, _: AllocId) -> BoxFuture<'_, Result<Place, String>> {
        Box::pin(async { Err("there is no network".to_owned()) })
    }

    fn remove(&self, _: AllocId) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn retain(&self, _: Vec<AllocId>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn set_routing(&self, _: RoutingSnapshot) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn report(&self) -> BoxFuture<'_, Result<RouteReport, String>> {
        Box::pin(async { Ok(RouteReport::default()) })
    }
}

/// Simulates `raw_exec` with an engine that never answers, and a registry that hangs for SLOW tasks and
/// refuses BROKEN ones.
struct Hung;

impl Driver for Hung {
    fn name(&self) -> &'static str {
        "raw_exec"
    }

    fn fingerprint(&self) -> DriverStatus {
        RawExec { enabled: true }.fingerprint()
    }

    fn prepare(&self, launch: &Launch<'_>) -> Result<TaskSpec, PrepareError> {
        RawExec { enabled: true }.prepare(launch)
    }

    fn fetch<'a>(&'a self, spec: &'a TaskSpec) -> BoxFuture<'a, Result<Option<String>, String>> {
        Box::pin(async {
            assert!(!spec.env.contains_key("BROKEN"), "out of bounds");
            if spec.env.contains_key("SLOW") { pending().await } else { Ok(None) }
        })
    }

    fn tidy<'a>(&'a self, _: &'a str, _: Lives<'a>) -> BoxFuture<'a, Vec<String>> {
        Box::pin(pending())
    }
}

struct Bench {
    dir: tempfile::TempDir,
    disk: Disk,
    allocs: Allocs,
}

impl Drop for Bench {
    fn drop(&mut self) {
        crate::files::release_ended(&self.dir.path().join("alloc"), |_| false);
    }
}

impl Bench {
    /// Tasks only get as far as their supervisors, which cannot be started. One start at a time is allowed.
    async fn new() -> Self {
        let disk = Disk::default();
        let store = power::open(&disk);
        Self::over(disk, store, None).await
    }

    async fn over(disk: Disk, store: Store, rebooted: Option<String>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let shell = Shell {
            node: watch::Sender::new(Arc::new(crate::fingerprint::tests::node())).subscribe(),
            launcher: Launcher::new("/nowhere/meshctl"),
            drivers: vec![Box::new(Hung)],
            allow_caps: BTreeMap::new(),
            data_path: Arc::new(HostOnly),
            drain_grace: Duration::ZERO,
            kill_timeout_max: Duration::from_secs(30),
            jitter: Jitter::seeded(1),
            checks: CheckPool::start(),
            launches: Launches::of(1),
            cores: Cores::default(),
            garbage: GarbageLimits { disk_usage_max: 100.0, inode_usage_max: 100.0, ..Default::default() },
            disk_limits: settings::DiskLimits::Off,
            container_disk_limits: false,
            csi: Csi::new(data.root(), None),
            cni: Cni::new(data.root(), CniDirectories::default()),
            service_mesh: ServiceMesh::default(),
            task_api: TaskApi::new().0,
            files: Sources {
                routing: watch::channel(None).1,
                cluster: None,
                policy: artifact::Policy::default(),
                vault: None,
            },
            rebooted,
            data,
        };
        let allocs = Allocs::start(shell, store).await.unwrap();
        Self { dir, disk, allocs }
    }

    async fn wait(&self, what: &str, wanted: impl Fn(&Reports) -> bool) {
        let mut reports = self.allocs.reports();
        let waited = tokio::time::timeout(Duration::from_secs(20), reports.wait_for(|reports| wanted(reports))).await;
        assert!(waited.is_ok(), "{what} did not come about: {:#?}", self.allocs.reports().borrow());
    }
}

fn has_tried(alloc: &Allocation) -> impl Fn(&Reports) -> bool + use<> {
    let id = alloc.id;
    move |reports| {
        let events = reports.get(&id).into_iter().flat_map(|update| &update.task_states["server"].events);
        events.into_iter().any(|event| event.kind == "Driver Failure" && event.message.contains("/nowhere/meshctl"))
    }
}

#[tokio::test]
async fn an_order_that_met_a_full_disk_says_so_and_is_followed_once_there_is_room() {
    let bench = Bench::new().await;
    let alloc = allocation(1);
    bench.disk.cut_after(0);
    bench.allocs.push(Generation(1), vec![alloc.clone()]).await;
    let waits = |reports: &Reports| {
        let told =
            reports.get(&alloc.id).map(|update| (update.client, update.client_description.contains("make room")));
        told == Some((ClientStatus::Pending, true))
    };
    bench.wait("word of why it waits", waits).await;
    assert!(bench.disk.has_refused());
    bench.disk.mend();
    bench.wait("a start", has_tried(&alloc)).await;
}

#[tokio::test]
async fn an_engine_that_hangs_holds_up_nobody() {
    let bench = Bench::new().await;
    for number in 1..4 {
        let alloc = allocation(number);
        bench.allocs.push(Generation(number as u64), vec![alloc.clone()]).await;
        bench.wait("a start", has_tried(&alloc)).await;
    }
}

#[tokio::test]
async fn what_is_fetched_for_one_task_holds_up_no_other_and_ends_with_it() {
    let bench = Bench::new().await;
    let (mut slow, quick) = (allocation(1), allocation(2));
    let task = &mut Arc::make_mut(&mut slow.job).groups[0].tasks[0];
    task.env.insert("SLOW".to_owned(), "1".to_owned());
    bench.allocs.push(Generation(1), vec![slow.clone()]).await;
    let is_told = |reports: &Reports| {
        let events = reports.get(&slow.id).into_iter().flat_map(|update| &update.task_states["server"].events);
        events.into_iter().any(|event| event.message == "Downloading image")
    };
    bench.wait("word of what it waits for", is_told).await;
    bench.allocs.push(Generation(2), vec![slow.clone(), quick.clone()]).await;
    bench.wait("a start beside it", has_tried(&quick)).await;
    let stopped = Allocation { desired: DesiredStatus::Stop, ..slow.clone() };
    bench.allocs.push(Generation(3), vec![stopped, quick]).await;
    bench.wait("the end", |reports| reports[&slow.id].client == ClientStatus::Complete).await;
}

#[tokio::test]
async fn a_mistake_of_the_agents_fails_the_start_and_not_the_allocation_for_ever() {
    let bench = Bench::new().await;
    let mut broken = allocation(1);
    let task = &mut Arc::make_mut(&mut broken.job).groups[0].tasks[0];
    task.env.insert("BROKEN".to_owned(), "1".to_owned());
    bench.allocs.push(Generation(1), vec![broken.clone()]).await;
    let is_told = |reports: &Reports| {
        let events = reports.get(&broken.id).into_iter().flat_map(|update| &update.task_states["server"].events);
        events.into_iter().any(|event| event.kind == "Driver Failure" && event.message.contains("out of bounds"))
    };
    bench.wait("word of the mistake", is_told).await;
    let stopped = Allocation { desired: DesiredStatus::Stop, ..broken.clone() };
    bench.allocs.push(Generation(2), vec![stopped]).await;
    bench.wait("the end", |reports| reports[&broken.id].client.is_terminal()).await;
}

#[tokio::test]
async fn an_allocation_whose_runner_panicked_can_still_be_stopped() {
    let bench = Bench::new().await;
    let mut broken = allocation(1);
    // Such a delay overflows, which no job file can bring about.
    Arc::make_mut(&mut broken.job).groups[0].restart.delay = Duration::MAX;
    bench.allocs.push(Generation(1), vec![broken.clone()]).await;
    bench.wait("its start", |reports| reports.contains_key(&broken.id)).await;
    let is_answered = |error: &api::HttpError| !format!("{error:?}").contains("or has ended");
    while bench.allocs.task(broken.id, None).await.err().is_none_or(|error| is_answered(&error)) {}
    let stopped = Allocation { desired: DesiredStatus::Stop, ..broken.clone() };
    bench.allocs.push(Generation(2), vec![stopped]).await;
    bench.wait("the end", |reports| reports[&broken.id].client.is_terminal()).await;
}

#[tokio::test]
async fn a_shutdown_waits_for_tasks_and_takes_nothing_new() {
    let bench = Bench::new().await;
    let (known, late) = (allocation(1), allocation(2));
    bench.allocs.push(Generation(1), vec![known.clone()]).await;
    bench.wait("a start", has_tried(&known)).await;
    bench.allocs.shut_down().await;
    // More than fit into the queue, so that the first has been dealt with.
    for generation in 2..8 {
        bench.allocs.push(Generation(generation), vec![known.clone(), late.clone()]).await;
    }
    let all = bench.allocs.all().await;
    assert_eq!(all.iter().map(|one| one.told.id).collect::<Vec<_>>(), [known.id]);
    let stopped = Allocation { desired: DesiredStatus::Stop, ..known.clone() };
    bench.allocs.push(Generation(8), vec![stopped, late]).await;
    bench.wait("the end", |reports| reports[&known.id].client.is_terminal()).await;
}

#[tokio::test]
async fn a_sticky_disk_is_kept_for_the_next_allocation_while_others_make_room() {
    let bench = Bench::new().await;
    let (mut sticky, plain) = (allocation(1), allocation(2));
    Arc::make_mut(&mut sticky.job).groups[0].disk_sticky = true;
    let both = [sticky, plain];
    bench.allocs.push(Generation(1), both.to_vec()).await;
    bench.wait("their starts", |reports| both.iter().all(|alloc| has_tried(alloc)(reports))).await;
    let stopped = both.iter().map(|alloc| Allocation { desired: DesiredStatus::Stop, ..alloc.clone() });
    bench.allocs.push(Generation(2), stopped.collect()).await;
    let have_ended = |reports: &Reports| both.iter().all(|alloc| reports[&alloc.id].client.is_terminal());
    bench.wait("their ends", have_ended).await;
    bench.allocs.push(Generation(3), Vec::new()).await;
    bench.wait("nothing", |reports| reports.is_empty()).await;
    bench.allocs.collect_garbage().await;
    let is_there = |alloc: &Allocation| bench.dir.path().join("alloc").join(alloc.id.to_string()).exists();
    assert_eq!(both.each_ref().map(is_there), [true, false]);
}

#[tokio::test]
async fn a_task_waits_for_its_device_without_failing() {
    let bench = Bench::new().await;
    let mut alloc = allocation(1);
    let device = DeviceName { vendor: "v".to_owned(), kind: "gpu".to_owned(), model: "m".to_owned() };
    let units = ["/dev/no-such-gpu".to_owned()].into();
    let devices = vec![GrantedDevice { task: "server".to_owned(), device, units }];
    alloc.grants = Some(Box::new(Grants { devices, ..Grants::default() }));
    bench.allocs.push(Generation(1), vec![alloc.clone()]).await;
    let waits = |reports: &Reports| {
        let events = reports.get(&alloc.id).into_iter().flat_map(|update| &update.task_states["server"].events);
        events.into_iter().any(|event| event.kind == "Restarting" && event.message.contains("may not be ready yet"))
    };
    bench.wait("word that it waits", waits).await;
}

#[tokio::test]
async fn an_engine_that_hangs_keeps_no_place_of_others() {
    let launches = Launches::of(1);
    let _hanging = launches.enter("docker").await;
    let others = async { (launches.enter("exec").await, launches.enter("podman").await) };
    assert!(tokio::time::timeout(Duration::from_secs(10), others).await.is_ok(), "there is room");
}

#[tokio::test]
async fn a_reboot_is_known_until_it_is_written_down_what_went_with_it() {
    let (disk, alloc) = (Disk::default(), allocation(1));
    let of = |phase| {
        let state = TaskState { phase, ..TaskState::default() };
        [("server".to_owned(), state)].into()
    };
    let running =
        AllocUpdate { client: ClientStatus::Running, task_states: of(TaskPhase::Running), ..never_seen(&alloc) };
    let store = power::open(&disk);
    store.keep_boot("one").unwrap();
    store.keep_told(std::slice::from_ref(&alloc)).unwrap();
    store.keep_reports(&[(Arc::new(running), LocalState::default())]).unwrap();
    let looking = store.clone();
    let seen = tokio::task::spawn_blocking(move || {
        while looking.is_new_boot("two").unwrap() {}
        looking.allocs().unwrap().remove(&alloc.id).unwrap().reported.unwrap()
    });
    let _bench = Bench::over(disk, store, Some("two".to_owned())).await;
    let seen = tokio::time::timeout(Duration::from_secs(20), seen).await.expect("the new start is kept").unwrap();
    assert_ne!(seen.task_states["server"].phase, TaskPhase::Running);
}

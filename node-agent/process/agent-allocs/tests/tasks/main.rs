//! Tests real tasks with real supervisors: killed, restarted, left by an agent that dies, adopted by
//! the next one, stopped.

#![expect(clippy::unwrap_used, clippy::panic, reason = "helpers of tests fail as tests do")]

mod crashes;
mod files;
mod full_disk;
mod lifecycle;
mod volatile_disk;

use agent_allocs::cni::Cni;
use agent_allocs::csi::Csi;
use agent_allocs::fs::logs::{Extent, Origin, TaskLog, body};
use agent_allocs::task_files::Sources;
use agent_allocs::{AllocContext, Allocs, Cores};
use agent_core::checks::CheckPool;
use agent_core::cluster::AllocReports;
use agent_core::config::{AgentConfig, CniDirectories, GcLimits};
use agent_core::datapath::{AllocNetwork, DataPath, NetError, NetworkRequest};
use agent_core::fixtures::{self, NoMesh};
use agent_core::node::data_dir::DataDir;
use agent_core::node::fingerprint;
use agent_core::node::store::Store;
use agent_core::util::api_socket::TaskApi;
use agent_core::util::random::Jitter;
use drivers::{Directories, Launcher, Phase, RawExec, TaskHandle};
use futures::future::BoxFuture;
use model::{
    AllocId, AllocUpdate, Allocation, ClientStatus, DesiredStatus, ExecConfig, Generation, Health, NodeId, RestartMode,
    RestartPolicy, RoutingSnapshot, TaskDriver,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nomad_api::routes::RouteReport;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use wait::{Limit, wait_for_async};

/// A data path that supports only the node's own network, and mode `none` with a given namespace.
struct HostOnly {
    netns: PathBuf,
}

impl DataPath for HostOnly {
    fn create_network(&self, _: AllocId, _: NetworkRequest) -> BoxFuture<'_, Result<AllocNetwork, NetError>> {
        Box::pin(async { Err(NetError::Unsupported) })
    }

    fn create_netns(&self, _: AllocId) -> BoxFuture<'_, Result<AllocNetwork, NetError>> {
        let netns = Some(self.netns.clone());
        Box::pin(async { Ok(AllocNetwork { netns, ..AllocNetwork::default() }) })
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

/// A data directory. Ends everything that still runs in it when the test ends, even after a panic.
struct Harness {
    dir: tempfile::TempDir,
    data: DataDir,
    /// The id of the test's thread, which no other test on this machine has.
    thread: u128,
}

/// A run of the agent's part that manages allocations. Dropping it simulates a crash: nothing is
/// reported or awaited.
struct TestAgent {
    runtime: Option<Runtime>,
    allocs: Allocs,
}

/// The configuration for running tasks without servers and without a data path.
fn alloc_context(data: &DataDir, node: NodeId) -> AllocContext {
    let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
    config.data_dir = data.root().to_owned();
    let own = fingerprint::node(&config, node, Default::default(), &Default::default());
    AllocContext {
        volume_holds: Default::default(),
        port_claims: Default::default(),
        node: watch::Sender::new(Arc::new(own)).subscribe(),
        data_dir: data.clone(),
        launcher: Launcher::new(env!("CARGO_BIN_EXE_test-supervisor")),
        drivers: vec![Box::new(RawExec { enabled: true })],
        cluster_dns: None,
        allow_caps: Default::default(),
        data_path: Arc::new(HostOnly { netns: "/proc/self/ns/net".into() }),
        drain_grace: Duration::from_millis(100),
        kill_timeout_max: Duration::from_secs(30),
        jitter: Jitter::seeded(1),
        checks: CheckPool::start(),
        launches: Default::default(),
        cores: Cores::default(),
        // Independent of how full this machine's disk is.
        gc: GcLimits { disk_usage_max: 100.0, inode_usage_max: 100.0, ..Default::default() },
        disk_limits: config::DiskLimits::Explicit,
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
        rebooted: None,
    }
}

impl Harness {
    fn new() -> Self {
        Self::on(tempfile::tempdir().unwrap())
    }

    fn on(dir: tempfile::TempDir) -> Self {
        let data = DataDir::open(&dir.path().join("data")).unwrap();
        Self { dir, data, thread: nix::unistd::gettid().as_raw().try_into().unwrap() }
    }

    fn agent(&self) -> TestAgent {
        self.agent_with(|_| {})
    }

    fn agent_with(&self, change: impl FnOnce(&mut AllocContext)) -> TestAgent {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let allocs = runtime.block_on(async {
            let store = Store::open(&self.data.state_file()).unwrap();
            let mut context = alloc_context(&self.data, NodeId::from_random(self.bits(0)));
            change(&mut context);
            Allocs::start(context, store).await.unwrap()
        });
        TestAgent { runtime: Some(runtime), allocs }
    }

    /// Random bits for an id. Its first 32 bits, which cgroup names contain, are unique among the tests on
    /// this machine.
    fn bits(&self, number: u128) -> u128 {
        (number << 24 | self.thread) << 96
    }

    fn control(&self, alloc: &Allocation) -> PathBuf {
        Directories::under(&self.data.alloc(alloc.id), "server").control
    }

    fn alloc(&self, number: u128, script: &str, port: u16) -> Allocation {
        let mut alloc = fixtures::allocation(self.bits(number));
        let group = &mut Arc::make_mut(&mut alloc.job).groups[0];
        let args = vec!["-c".to_owned(), script.to_owned()];
        group.tasks[0].driver =
            TaskDriver::RawExec(ExecConfig { command: "/bin/sh".to_owned(), args, ..ExecConfig::default() });
        group.tasks[0].kill_signal = Some("SIGTERM".to_owned());
        group.restart = RestartPolicy {
            attempts: 5,
            interval: Duration::from_secs(60),
            delay: Duration::from_millis(1500),
            mode: RestartMode::Fail,
        };
        alloc.ports[0].host_port = port;
        alloc
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            for left in agent_allocs::kill_tasks(&self.data).await {
                eprintln!("left behind in {}: {left}", self.dir.path().display());
            }
            cgroups::remove_node(&NodeId::from_random(self.bits(0)).short()).unwrap();
        });
    }
}

impl TestAgent {
    fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.as_ref().unwrap().block_on(work)
    }

    fn push(&self, generation: u64, allocs: &[Allocation]) {
        self.block_on(self.allocs.push(Generation(generation), allocs.to_vec()));
    }

    /// Waits until the reports meet the condition.
    fn wait(&self, what: &str, mut condition: impl FnMut(&AllocReports) -> bool) -> AllocReports {
        let mut reports = self.allocs.reports();
        let waited = self.block_on(async {
            tokio::time::timeout(Duration::from_secs(20), reports.wait_for(|reports| condition(reports)))
                .await
                .map(|reports| Arc::clone(&reports.unwrap()))
        });
        waited.unwrap_or_else(|_| panic!("timed out waiting for {what}: {:#?}", self.allocs.reports().borrow()))
    }

    fn wait_one(&self, alloc: &Allocation, what: &str, condition: impl Fn(&AllocUpdate) -> bool) -> AllocUpdate {
        let all = self.wait(what, |reports| reports.get(&alloc.id).is_some_and(|update| condition(update)));
        (*all[&alloc.id]).clone()
    }

    fn pid(&self, control: &Path) -> Pid {
        let status =
            self.block_on(async { TaskHandle::adopt(control).await.unwrap().unwrap().status().await.unwrap() });
        let Phase::Running { pid, .. } = status.phase else { panic!("{status:?}") };
        Pid::from_raw(pid)
    }

    /// Waits until the control directory is gone.
    fn wait_removed(&self, control: &Path) {
        let what = format!("{} to be removed", control.display());
        self.block_on(wait_for_async(&what, Limit::secs(10).every_ms(1), async || !control.exists()));
    }

    fn sleep(&self, duration: Duration) {
        self.block_on(async { tokio::time::sleep(duration).await });
    }
}

impl Drop for TestAgent {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
    }
}

fn healthy(update: &AllocUpdate) -> bool {
    update.client == ClientStatus::Running && update.checks["web/alive"].health == Health::Passing
}

fn restarts(update: &AllocUpdate) -> u32 {
    update.task_states["server"].restarts
}

/// A port to which the tasks' checks connect.
fn listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

#[test]
#[ignore = "needs root"]
fn a_killed_task_is_reported_and_restarted() {
    let harness = &Harness::new();
    let (_listener, port) = listener();
    let alloc = harness.alloc(1, "exec sleep 600", port);
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "a passing check", healthy);
    let first = agent.pid(&harness.control(&alloc));
    let killed_at = Instant::now();
    kill(first, Signal::SIGKILL).unwrap();
    let report = agent.wait_one(&alloc, "the end", |update| update.client == ClientStatus::Pending);
    println!("reported after {:?}", killed_at.elapsed());
    assert_eq!(report.checks["web/alive"].health, Health::Critical);
    let events = &report.task_states["server"].events;
    assert!(events.iter().any(|event| event.kind == "Terminated" && event.message.contains("137")), "{events:?}");
    let report = agent.wait_one(&alloc, "a restart", |update| restarts(update) == 1 && healthy(update));
    assert!(killed_at.elapsed() >= Duration::from_millis(1500), "the restart delay holds");
    assert_ne!(agent.pid(&harness.control(&alloc)), first, "{report:?}");
}

#[test]
#[ignore = "needs root"]
fn tasks_outlive_the_agent_and_are_adopted() {
    let harness = &Harness::new();
    let (_listener, port) = listener();
    let alloc = harness.alloc(2, "exec sleep 600", port);
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    // The task's state is complete only when its listeners have been observed, a moment after the start.
    let is_observed = |update: &AllocUpdate| update.task_states["server"].findings.is_some();
    let before =
        agent.wait_one(&alloc, "a passing check and findings", |update| healthy(update) && is_observed(update));
    let pid = agent.pid(&harness.control(&alloc));
    drop(agent);

    let agent = harness.agent();
    agent.wait_one(&alloc, "a passing check after adoption", healthy);
    agent.sleep(Duration::from_millis(500));
    let after = agent.wait_one(&alloc, "an adopted task", |_| true);
    assert_eq!(after.task_states, before.task_states, "nothing restarted");
    assert_eq!(agent.pid(&harness.control(&alloc)), pid);
    drop(agent);

    kill(pid, Signal::SIGKILL).unwrap();
    let agent = harness.agent();
    agent.wait_one(&alloc, "a restart of what died meanwhile", |update| restarts(update) == 1 && healthy(update));
    drop(agent);

    let agent = harness.agent();
    let stop = Allocation { desired: DesiredStatus::Stop, ..alloc.clone() };
    agent.push(2, &[stop]);
    let report = agent.wait_one(&alloc, "the end", |update| update.client.is_terminal());
    assert_eq!(report.client, ClientStatus::Complete);
    agent.wait_removed(&harness.control(&alloc));
    agent.push(3, &[]);
    agent.wait("removal", |reports| reports.is_empty());
    drop(agent);
    harness.agent().wait("no stored allocations", |reports| reports.is_empty());
}

/// Simulates `meshctl agent detach`, which makes the next agent create a new network.
#[test]
#[ignore = "needs root"]
fn tasks_restart_when_their_network_is_recreated() {
    let harness = &Harness::new();
    let mut alloc = harness.alloc(23, "exec sleep 600", 0);
    let network = model::Network::of(model::NetworkMode::None, Vec::new());
    Arc::make_mut(&mut alloc.job).groups[0].network = Some(network);
    let runs = |update: &AllocUpdate| update.client == ClientStatus::Running;
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    assert_eq!(restarts(&agent.wait_one(&alloc, "a running task", runs)), 0);
    let before = agent.pid(&harness.control(&alloc));
    drop(agent);
    let agent = harness.agent_with(|context| context.data_path = Arc::new(HostOnly { netns: other_network() }));
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "a restart", |update| restarts(update) == 1 && runs(update));
    assert_ne!(agent.pid(&harness.control(&alloc)), before);
}

/// A network namespace that exists as long as this program.
fn other_network() -> PathBuf {
    let (sender, path) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        sender.send(format!("/proc/{}/task/{}/ns/net", std::process::id(), nix::unistd::gettid())).unwrap();
        loop {
            std::thread::park();
        }
    });
    path.recv().unwrap().into()
}

#[test]
#[ignore = "needs root"]
fn an_exit_is_persisted_before_its_supervisor_is_removed() {
    let harness = &Harness::new();
    let mut alloc = harness.alloc(6, "exit 7", 1);
    Arc::make_mut(&mut alloc.job).groups[0].restart.delay = Duration::from_secs(30);
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "an end", |update| update.task_states["server"].finished_at.0 > 0);
    agent.wait_removed(&harness.control(&alloc));
    drop(agent);
    let kept = Store::open(&harness.data.state_file()).unwrap().allocs().unwrap().remove(&alloc.id).unwrap();
    let events = &kept.reported.unwrap().task_states["server"].events;
    assert!(events.iter().any(|event| event.message.contains("Exit Code: 7")), "{events:?}");
    assert_eq!(kept.local_state.restarts["server"].exits, 1);
    assert!(kept.local_state.restarts["server"].due.0 > 0);

    let agent = harness.agent();
    agent.sleep(Duration::from_millis(500));
    agent.wait_one(&alloc, "still waiting for its restart", |update| restarts(update) == 0);
}

#[test]
#[ignore = "needs root"]
fn unlisted_allocations_stop() {
    let harness = &Harness::new();
    let kept = harness.alloc(3, "exec sleep 600", 1);
    let gone = harness.alloc(4, "trap '' TERM; sleep 600", 2);
    let agent = harness.agent();
    agent.push(5, &[kept.clone(), gone.clone()]);
    for alloc in [&kept, &gone] {
        agent.wait_one(alloc, "running", |update| update.client == ClientStatus::Running);
    }
    agent.push(4, &[]);
    agent.sleep(Duration::from_millis(300));
    assert_eq!(agent.allocs.reports().borrow().len(), 2, "an older generation is refused");
    let began = Instant::now();
    agent.push(6, std::slice::from_ref(&kept));
    agent.wait("one allocation only", |reports| reports.len() == 1);
    assert!(began.elapsed() >= Duration::from_secs(2), "it ignores SIGTERM and has 2 s until SIGKILL");
    agent.wait_one(&kept, "still running", |update| update.client == ClientStatus::Running && restarts(update) == 0);
}

#[test]
#[ignore = "needs root"]
fn pre_stop_runs_before_the_kill_signal() {
    let harness = &Harness::new();
    let agent = harness.agent();
    for (number, rest, failure) in
        [(21, "true", None), (22, "exit 3", Some("exit code 3")), (23, "sleep 600", Some("timed out"))]
    {
        let log = harness.dir.path().join(format!("order-{number}"));
        let append = |word: &str| format!("echo {word} >> {}", log.display());
        let script = format!("trap '{}; exit' TERM; {}; sleep 600 & wait", append("signal"), append("ready"));
        let mut alloc = harness.alloc(number, &script, 1);
        let task = &mut Arc::make_mut(&mut alloc.job).groups[0].tasks[0];
        let args = vec!["-c".to_owned(), format!("{}; {rest}", append("pre_stop"))];
        task.pre_stop = Some(Box::new(model::PreStop { command: "/bin/sh".to_owned(), args }));
        task.kill_timeout = Duration::from_secs(8);
        agent.push(2 * number as u64, std::slice::from_ref(&alloc));
        agent.block_on(wait_for_async("the task's trap", Limit::secs(20), async || log.exists()));

        alloc.desired = DesiredStatus::Stop;
        agent.push(2 * number as u64 + 1, std::slice::from_ref(&alloc));
        let report = agent.wait_one(&alloc, "the end", |update| update.client.is_terminal());
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "ready\npre_stop\nsignal\n");
        let history = format!("{:?}", report.task_states["server"]);
        assert_eq!(history.contains("Pre-Stop Failed"), failure.is_some(), "{history}");
        assert!(history.contains(failure.unwrap_or("Pre-Stop")), "{history}");
    }
}

#[test]
#[ignore = "needs root"]
fn output_can_be_read_while_the_task_writes() {
    let harness = &Harness::new();
    let alloc = harness.alloc(5, "echo started $NOMAD_TASK_NAME; sleep 0.5; echo later; sleep 600", 1);
    let agent = harness.agent();
    agent.push(1, std::slice::from_ref(&alloc));
    agent.wait_one(&alloc, "running", |update| update.client == ClientStatus::Running);
    let text = agent.block_on(async {
        let log = TaskLog::open(&harness.data.logs(alloc.id), "server", "stdout", Origin::Start(0), true).unwrap();
        let body = body(log, Extent { bytes_max: 21, follow: true }, |chunk| chunk.data.into(), ());
        axum::body::to_bytes(body, 100).await.unwrap()
    });
    assert_eq!(text, "started server\nlater\n");
}

//! A node with an allocation for starting real tasks, which is always cleaned up.

use crate::engines::IMAGE;
use drivers::{
    ContainerNetwork, Directories, Driver, Exec, Launch, Launcher, PrepareError, RawExec, State, TaskHandle, TaskSpec,
};
use model::*;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use wait::{Limit, try_wait_for, wait_for_async};

pub const NODE_ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 77, 0, 11));

/// Runs the test for each driver on a separate node. Fast drivers share one test and run one after the
/// other.
macro_rules! each_driver {
    ($(#[$doc:meta])* $name:ident, $bench:ident, $driver:ident, $body:block) => {
        $(#[$doc])*
        mod $name {
            use super::*;

            async fn check($bench: Bench, $driver: &dyn drivers::Driver) {
                println!("driver {}", $driver.name());
                $body
            }

            #[tokio::test]
            #[ignore = "needs root"]
            async fn processes() {
                for driver in $crate::common::processes_drivers() {
                    check(Bench::new(), &*driver).await;
                }
            }

            #[tokio::test]
            #[ignore = "needs root, java"]
            async fn java() {
                check(Bench::new(), &drivers::Java).await;
            }

            #[tokio::test]
            #[ignore = "needs root, busybox"]
            async fn builtin() {
                let bench = Bench::new();
                let driver = $crate::builtin::driver(&bench, |_| {});
                check(bench, &driver).await;
            }

            #[tokio::test]
            #[ignore = "needs root, busybox, docker"]
            async fn docker() {
                check(Bench::new(), &$crate::engines::docker()).await;
            }

            #[tokio::test]
            #[ignore = "needs root, busybox, podman"]
            async fn podman() {
                check(Bench::new(), &$crate::engines::podman()).await;
            }
        }
    };
}
pub(crate) use each_driver;

/// A separate node for each test, so that tests can run in parallel.
pub struct Bench {
    pub dir: tempfile::TempDir,
    pub node: Node,
    pub alloc_id: AllocId,
    /// The allocation's namespace and address; `None` for host mode.
    pub network: Option<(PathBuf, IpAddr)>,
    /// Settings of the task's group, without its tasks.
    pub group: TaskGroup,
    /// Resources that the allocation has reserved.
    pub grants: Option<Box<Grants>>,
    /// Capabilities that the node allows, replacing the default set.
    pub allow_caps: Option<BTreeSet<String>>,
    /// Variables from tokens and templates.
    pub env: BTreeMap<String, String>,
    /// Values of `secret` blocks.
    pub secrets: BTreeMap<String, String>,
    /// What the built-in runtime gets as [`IMAGE`]; `None` for busybox.
    pub image: Option<test_images::Image>,
    /// Where the image's volumes are kept.
    pub image_volumes: Option<PathBuf>,
    container_network: OnceLock<ContainerNetwork>,
}

impl Bench {
    pub fn new() -> Self {
        assert!(nix::unistd::geteuid().is_root(), "these tests start real tasks: run them as root");
        let node = node(NodeId(uuid::Uuid::from_bytes(random())));
        Self {
            dir: tempfile::tempdir().expect("dir"),
            node,
            alloc_id: AllocId(uuid::Uuid::from_bytes(random())),
            network: None,
            group: TaskGroup {
                network: Some(Network::of(NetworkMode::Host, Vec::new())),
                meta: BTreeMap::from([("colour".into(), "red".into())]),
                disk_mb: 10,
                ..TaskGroup::named("g")
            },
            grants: None,
            allow_caps: None,
            env: BTreeMap::new(),
            secrets: BTreeMap::new(),
            image: None,
            image_volumes: None,
            container_network: OnceLock::new(),
        }
    }

    /// Digits that no other test uses in a command line.
    pub fn digits(&self) -> u128 {
        self.alloc_id.0.as_u128() % 1_000_000_000
    }

    pub fn launcher(&self) -> Launcher {
        Launcher::new(env!("CARGO_BIN_EXE_meshctl-task"))
    }

    pub fn root(&self) -> PathBuf {
        self.dir.path().join(self.alloc_id.to_string())
    }

    pub fn dirs(&self) -> Directories {
        Directories::under(&self.root(), "t")
    }

    /// The driver's description of a task that runs a shell script.
    pub fn script(&self, driver: &dyn Driver, script: &str) -> TaskSpec {
        self.spec(driver, "/bin/sh", &["-c", script])
    }

    pub fn spec(&self, driver: &dyn Driver, command: &str, args: &[&str]) -> TaskSpec {
        self.prepare(driver, task(self.driver_config(driver, command, args))).expect("prepares")
    }

    pub fn driver_config(&self, driver: &dyn Driver, command: &str, args: &[&str]) -> TaskDriver {
        let words: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
        let config = ExecConfig { command: command.to_owned(), args: words.clone(), ..ExecConfig::default() };
        match driver.name() {
            "exec" => TaskDriver::Exec(config),
            "raw_exec" => TaskDriver::RawExec(config),
            "java" => crate::java::run(&self.dirs().local, command, args),
            other => {
                let words = words.into_iter().map(ConfigValue::Text).collect();
                let text = |text: &str| ConfigValue::Text(text.to_owned());
                let pairs = [("image", text(IMAGE)), ("command", text(command)), ("args", ConfigValue::List(words))];
                plugin(Plugin::parse(other).expect("a plugin"), &pairs)
            }
        }
    }

    /// The driver's description of a task.
    pub fn prepare(&self, driver: &dyn Driver, task: Task) -> Result<TaskSpec, PrepareError> {
        let mut group = TaskGroup { tasks: vec![task], ..self.group.clone() };
        if let (Some(network), true) = (&mut group.network, self.network.is_some()) {
            network.mode = NetworkMode::Bridge;
        }
        let alloc = Allocation { grants: self.grants.clone(), ..alloc(self.alloc_id, &self.node, group) };
        let task = &alloc.job.groups[0].tasks[0];
        let launch = Launch {
            node: &self.node,
            alloc: &alloc,
            task,
            env: &self.env,
            secrets: &self.secrets,
            root: &self.root(),
            netns: self.network.as_ref().map(|(netns, _)| netns.clone()),
            address: self.network.as_ref().map(|(_, address)| *address),
            resolver: Some(IpAddr::from([10, 64, 0, 1])),
            container_network: self.container_network.get(),
            dns: None,
            shared_cores: None,
            binds: &[],
            allow_caps: self.allow_caps.as_ref(),
        };
        let spec = TaskSpec { image_volumes: self.image_volumes.clone(), ..driver.prepare(&launch)? };
        if spec.image().is_none() {
            return Ok(spec);
        }

        // Do what the agent does for a container of the built-in runtime.
        if spec.container_ports.is_some() {
            let container_network = Some(self.container_network.get_or_init(crate::builtin::unconnected_network));
            let connected = driver.prepare(&Launch { container_network, ..launch })?;
            return crate::builtin::fetch(self, driver, TaskSpec { image_volumes: spec.image_volumes, ..connected });
        }
        crate::builtin::fetch(self, driver, spec)
    }

    pub async fn start(&self, spec: &TaskSpec) -> TaskHandle {
        let started = self.launcher().start(spec).await;
        assert!(started.is_ok(), "{:?}: {}", started.err(), self.supervisor_log());
        started.expect("was checked")
    }

    /// Runs a script until it ends, and returns its output.
    pub async fn output(&self, driver: &dyn Driver, script: &str) -> String {
        let task = self.start(&self.script(driver, script)).await;
        let status = task.wait().await.expect("waits");
        let output = self.log("stdout", 0);
        assert!(status.success(), "{status}: {output}{}", self.log("stderr", 0));
        task.forget().await.expect("forgets");
        output
    }

    pub fn log(&self, stream: &str, index: u32) -> String {
        let path = self.dirs().logs.join(format!("t.{stream}.{index}"));
        std::fs::read_to_string(path).unwrap_or_default()
    }

    /// Waits for the text to appear in the first stdout file.
    pub async fn saw(&self, text: &str) {
        wait_for_async(&format!("{text:?} in the output"), Limit::secs(10).every_ms(5), async || {
            let output = self.log("stdout", 0);
            if output.contains(text) { Ok(()) } else { Err(output) }
        })
        .await;
    }

    /// Checks that nothing of the task is left in the kernel: no cgroup, no mount, no process.
    pub fn assert_clean(&self, state: &State) {
        assert!(state.cgroup.is_gone(), "{:?}", state.cgroup);
        let mounts = std::fs::read_to_string("/proc/self/mountinfo").expect("reads");
        let dir = self.dir.path().display().to_string();
        assert!(!mounts.contains(&dir), "{mounts}");
    }

    fn supervisor_log(&self) -> String {
        std::fs::read_to_string(self.dirs().control.join("supervisor.log")).unwrap_or_default()
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        if let Ok(Some(state)) = State::read(&self.dirs().control) {
            for pid in supervisors(&self.dirs().control) {
                let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
            }
            if state.container.is_none() {
                let _ = state.cgroup.kill_all().and_then(|()| state.cgroup.remove());
            }
        }
        // The last supervisor may still be exiting.
        let is_removed = || cgroups::remove_node(&self.node.id.short()).is_ok();
        let gone = try_wait_for("the cgroups to be removed", Limit::secs(3).without_pause(), is_removed).is_ok();
        assert!(gone || std::thread::panicking(), "the node's cgroups are left");
    }
}

/// Process ids of the supervisors of a control directory.
pub fn supervisors(control: &Path) -> Vec<i32> {
    let entries = std::fs::read_dir("/proc").expect("lists").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let wanted = format!("meshctl\0supervise\0{}\0", control.display());
    pids.filter(|pid| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == wanted.as_bytes()))
        .collect()
}

/// Whether any process on the machine has the text in its command line.
pub fn runs(text: &str) -> bool {
    !pids(text).is_empty()
}

/// All processes with the text in their command line.
pub fn pids(text: &str) -> Vec<i32> {
    let entries = std::fs::read_dir("/proc").expect("lists").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let line = |pid: &i32| std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    pids.filter(|pid| String::from_utf8_lossy(&line(pid)).contains(text)).collect()
}

pub fn processes_drivers() -> Vec<Box<dyn Driver>> {
    vec![Box::new(Exec), Box::new(RawExec { enabled: true })]
}

pub fn plugin(driver: Plugin, pairs: &[(&str, ConfigValue)]) -> TaskDriver {
    let config = pairs.iter().map(|(key, value)| ((*key).to_owned(), value.clone())).collect();
    TaskDriver::Plugin(PluginConfig { driver, config })
}

fn random() -> [u8; 16] {
    use std::io::Read;
    let mut bytes = [0; 16];
    std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes)).expect("random");
    bytes
}

pub fn task(driver: TaskDriver) -> Task {
    Task {
        env: BTreeMap::from([("GREETING".into(), "hi from ${node.unique.name}".into())]),
        resources: Resources { cpu_mhz: 100, memory_mb: 64, ..Resources::default() },
        logs: LogConfig { disabled: false, files_max: 3, file_size_mb_max: 1 },
        ..Task::named("t", driver)
    }
}

pub fn alloc(id: AllocId, node: &Node, group: TaskGroup) -> Allocation {
    let job = Job { groups: vec![group], ..Job::named("j") };
    Allocation {
        node_name: node.name.clone(),
        ports: vec![AllocatedPort { label: "http".into(), host_port: 20_001, to: 8080, address: None }],
        ..Allocation::pending(id, EvalId::from_random(1), node.id, Arc::new(job), "g", Timestamp::NEVER)
    }
}

fn node(id: NodeId) -> Node {
    Node { id, address: NODE_ADDRESS, resources: NodeResources::default(), ..fixtures::node() }
}

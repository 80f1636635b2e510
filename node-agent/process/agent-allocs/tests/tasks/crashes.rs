//! Kills the agent (-9) at random moments while allocations start, stop and are updated. In the end
//! exactly the wanted ones must be running, nothing else may be left, and those wanted all along must
//! not have restarted. Repeated with a state file that loses unsynced writes each time, as in a power
//! failure.

use super::{Harness, alloc_context, volatile_disk};
use agent_allocs::Allocs;
use agent_core::node::data_dir::DataDir;
use agent_core::node::store::Store;
use agent_core::util::random::Jitter;
use drivers::TaskHandle;
use model::{AllocId, Allocation, DesiredStatus, Generation, NodeId};
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Builder;
use wait::{Limit, wait_for};
use wire::pb;
use wire::session::ServerMessage;

/// Makes the test program run as an agent. The value is its kind of disk, its node's id and its data directory.
const RUN_AS_AGENT: &str = "MESHCTL_TEST_AGENT";
/// Any test that calls [`kills`].
const AGENT_ENTRY: &str = "crashes::an_agent_killed_again_and_again_leaves_what_is_wanted";
const AGENT: &str = "durable";
const VOLATILE_AGENT: &str = "volatile";

const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[ignore = "needs root"]
fn an_agent_killed_again_and_again_leaves_what_is_wanted() {
    kills(AGENT, 20, 12);
}

#[test]
#[ignore = "needs root"]
fn an_agent_whose_state_file_loses_power_leaves_what_is_wanted() {
    kills(VOLATILE_AGENT, 20, 12);
}

#[test]
#[ignore = "slow: starts an agent 200 times; needs root"]
fn an_agent_killed_two_hundred_times_leaves_what_is_wanted() {
    kills(AGENT, 200, 50);
}

#[test]
#[ignore = "slow: starts an agent 200 times; needs root"]
fn two_hundred_power_cuts_of_the_state_file_leave_what_is_wanted() {
    kills(VOLATILE_AGENT, 200, 50);
}

fn kills(mode: &str, kills: u64, allocs: usize) {
    if let Ok(settings) = std::env::var(RUN_AS_AGENT) {
        let [mode, node, dir] = settings.splitn(3, ' ').collect::<Vec<_>>().try_into().unwrap();
        run_agent(mode, Path::new(dir), node.parse().unwrap());
    }
    let harness = &Harness::new();
    let seed = u64::from(std::process::id());
    println!("seed {seed}");
    let mut servers =
        Servers { harness, jitter: Jitter::seeded(seed), desired: BTreeMap::new(), generation: 0, number: 100 };
    let steady: BTreeSet<AllocId> = (0..allocs / 2).map(|_| servers.add()).collect();
    for _ in allocs / 2..allocs {
        servers.add();
    }
    servers.push();
    let mut agent = AgentProcess::start(harness, mode);
    for _ in 0..kills {
        std::thread::sleep(Duration::from_millis(servers.jitter.fraction_of(400)));
        servers.shuffle(&steady);
        std::thread::sleep(Duration::from_millis(servers.jitter.fraction_of(150)));
        agent.kill();
        agent = AgentProcess::start(harness, mode);
    }
    servers.wait_until_converged(&mut agent);
    let starts: BTreeMap<AllocId, usize> = servers.desired.keys().map(|id| (*id, servers.starts(*id))).collect();
    assert!(steady.iter().all(|id| starts[id] == 1), "what was wanted all along restarted: {starts:?}");
    assert!(starts.values().all(|starts| *starts == 1), "something ran twice: {starts:?}");
    agent.kill();
}

/// Runs the part of the agent that manages allocations, in a separate process. Reads the wanted
/// allocations from a file until it is killed.
fn run_agent(mode: &str, dir: &Path, node: NodeId) -> ! {
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let data = DataDir::open(dir).unwrap();
        let open = if mode == VOLATILE_AGENT { volatile_disk::open } else { Store::open };
        let store = open(&data.state_file()).unwrap();
        let allocs = Allocs::start(alloc_context(&data, node), store).await.unwrap();
        let mut seen = Generation(0);
        loop {
            if let Some((generation, desired)) = read(&dir.with_extension("wanted"))
                && generation > seen
            {
                seen = generation;
                allocs.push(generation, desired).await;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
}

fn read(path: &Path) -> Option<(Generation, Vec<Allocation>)> {
    let message = pb::ServerMessage::decode(&fs::read(path).ok()?[..]).unwrap();
    match ServerMessage::try_from(message).unwrap() {
        ServerMessage::Allocations { generation, allocs } => Some((generation, allocs)),
        other => panic!("{other:?}"),
    }
}

/// Such a process. Killed when dropped, even if the test fails.
struct AgentProcess(Child);

impl AgentProcess {
    fn start(harness: &Harness, mode: &str) -> Self {
        let node = NodeId::from_random(harness.bits(0)).to_string();
        let mut command = Command::new("/proc/self/exe");
        command.args(["--include-ignored", "--nocapture", "--exact", AGENT_ENTRY]).stdout(Stdio::null());
        command.env(RUN_AS_AGENT, format!("{mode} {node} {}", harness.data.root().display()));
        Self(command.spawn().unwrap())
    }

    fn kill(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The allocations that the servers want, and how they send them.
struct Servers<'a> {
    harness: &'a Harness,
    jitter: Jitter,
    desired: BTreeMap<AllocId, Allocation>,
    generation: u64,
    number: u128,
}

impl Servers<'_> {
    fn add(&mut self) -> AllocId {
        self.number += 1;
        let text = "echo start >> $NOMAD_ALLOC_DIR/data/starts; exec sleep 600";
        let mut alloc = self.harness.alloc(self.number, text, 1);
        let group = &mut Arc::make_mut(&mut alloc.job).groups[0];
        group.services.clear();
        let id = alloc.id;
        self.desired.insert(id, alloc);
        id
    }

    /// Stops an allocation, adds another, and updates one in place.
    fn shuffle(&mut self, steady: &BTreeSet<AllocId>) {
        let going =
            self.desired.values().find(|alloc| !steady.contains(&alloc.id) && alloc.desired == DesiredStatus::Run);
        if let Some(id) = going.map(|alloc| alloc.id) {
            // A server that was restored from an older state omits allocations that it does not know.
            if self.jitter.fraction() < 0.5 {
                drop(self.desired.remove(&id))
            } else {
                self.desired.get_mut(&id).unwrap().desired = DesiredStatus::Stop
            }
        }
        self.add();
        if let Some(alloc) = self.desired.values_mut().find(|alloc| alloc.desired == DesiredStatus::Run) {
            let job = Arc::make_mut(&mut alloc.job);
            (job.version, job.priority) = (job.version + 1, 51);
        }
        self.push();
    }

    fn push(&mut self) {
        self.generation += 1;
        let generation = Generation(self.generation);
        let message = ServerMessage::Allocations { generation, allocs: self.desired.values().cloned().collect() };
        let path = self.harness.data.root().with_extension("wanted");
        let fresh = path.with_extension("fresh");
        fs::write(&fresh, pb::ServerMessage::from(message).encode_to_vec()).unwrap();
        fs::rename(fresh, path).unwrap();
    }

    /// Waits until exactly the wanted allocations run.
    fn wait_until_converged(&mut self, agent: &mut AgentProcess) {
        self.desired.retain(|_, alloc| alloc.desired == DesiredStatus::Run);
        self.push();
        wait_for("exactly the desired allocations to run", Limit::of(CONVERGE_TIMEOUT).every_ms(50), || {
            let running = self.running().len();
            let left = self.left_over();
            let desired = self.desired.len();
            if left.is_empty() && running == desired {
                return Ok(());
            }
            assert!(agent.0.try_wait().unwrap().is_none(), "the agent ended by itself");
            Err(format!("{running} of {desired} run, and these are left: {left:?}"))
        });
    }

    fn running(&self) -> BTreeSet<AllocId> {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let runs = |alloc: &Allocation| {
            let control = self.harness.control(alloc);
            runtime.block_on(async {
                let Ok(Some(handle)) = TaskHandle::adopt(&control).await else { return false };
                let running =
                    handle.status().await.is_ok_and(|state| matches!(state.phase, drivers::Phase::Running { .. }));
                running && self.starts(alloc.id) > 0
            })
        };
        self.desired.values().filter(|alloc| runs(alloc)).map(|alloc| alloc.id).collect()
    }

    /// Control directories and cgroups of allocations that are not wanted.
    fn left_over(&self) -> Vec<PathBuf> {
        let node = NodeId::from_random(self.harness.bits(0)).short();
        let mounts = cgroups::Hierarchies::detect().unwrap();
        let groups =
            mounts.v1.values().chain(&mounts.v2).flat_map(|mount| children(&mount.join("meshctl").join(&node)));
        let groups = groups.filter(|path| path.is_dir() && !path.ends_with("supervisors"));
        let controls =
            children(&self.harness.data.allocs()).into_iter().filter(|dir| dir.join("server/control").exists());
        let desired: BTreeSet<String> = self.desired.keys().map(ToString::to_string).collect();
        // The name of a cgroup also contains its task.
        let is_wanted = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            name.split('.').next().is_some_and(|alloc| desired.contains(alloc))
        };
        groups.chain(controls).filter(|path| !is_wanted(path)).collect()
    }

    fn starts(&self, id: AllocId) -> usize {
        let trace = self.harness.data.alloc(id).join("alloc/data/starts");
        fs::read_to_string(trace).unwrap_or_default().lines().count()
    }
}

fn children(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

trait FractionOf {
    fn fraction_of(&mut self, millis: u32) -> u64;
}

impl FractionOf for Jitter {
    fn fraction_of(&mut self, millis: u32) -> u64 {
        (self.fraction() * f64::from(millis)) as u64
    }
}

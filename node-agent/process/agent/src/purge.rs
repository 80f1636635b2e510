//! Removes everything that an agent left on its machine: tasks, containers, cgroups, DNS, the ingress,
//! volumes, networks, eBPF links and pins. Used when `dev` ends, in test setups, and for a node that
//! leaves for good.
//!
//! It examines the machine instead of the state file, so a damaged state file is no obstacle. If even the data
//! directory was emptied, the node's id is all that is needed.

use crate::preflight;
use agent_allocs::cni::Cni;
use agent_allocs::{control_directories, csi, kill_tasks};
use agent_core::config::{AgentConfig, AgentMode};
use agent_core::node::data_dir::{DataDir, DataDirError};
use agent_core::node::store::{Store, StoreError};
use agent_daemons::{ingress, resolver, service_mesh};
use drivers::{Isolation, TaskSpec};
use futures::future::LocalBoxFuture;
use model::NodeId;
use std::collections::BTreeSet;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};
use tokio::time::{Instant, sleep};
use usertext::one_line;

const AGENT_EXIT_TIMEOUT: Duration = Duration::from_secs(3);
/// The agent's networking thread may be waiting for the verifier.
const NETWORKING_EXIT_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
pub enum PurgeError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("no agent data found in {0}; specify the agent's data directory with --data-dir or --config{1}")]
    NoData(PathBuf, String),
    #[error(transparent)]
    InUse(StoreError),
    #[error("an agent is running for node {0}; stop it first")]
    Running(NodeId),
    #[error("failed to remove {}; fix the cause and purge again", .0.join(", "))]
    Leftovers(Vec<String>),
}

/// Refuses a data directory that no agent has used. With a wrong directory, nothing would be found and
/// removed.
pub fn check_data(config: &AgentConfig) -> Result<(), PurgeError> {
    if DataDir::inspect(&config.data_dir)?.is_new() {
        Err(PurgeError::NoData(config.data_dir.clone(), other_nodes_hint(&config.data_path.pin_root, None)))
    } else {
        Ok(())
    }
}

/// A hint about nodes other than `own` that have pinned programs, with the command that removes them. Empty if
/// there are none.
pub fn other_nodes_hint(pin_root: &Path, own: Option<NodeId>) -> String {
    let pins = fs::read_dir(pin_root).into_iter().flatten().flatten();
    let nodes = pins.filter_map(|pin| pin.file_name().to_str()?.parse::<NodeId>().ok());
    let nodes = nodes.filter(|node| Some(*node) != own);
    let text = |node| {
        format!(
            ". Node {node} has leftover state on this machine; if its agent is not running, remove it with `meshctl agent purge -node {node}`"
        )
    };
    nodes.map(text).collect()
}

/// What [`purge`] may have left because the data directory no longer tells which node it belongs to.
pub fn unknown_node_hint(config: &AgentConfig) -> Option<String> {
    let data = DataDir::inspect(&config.data_dir).ok().filter(|data| node_id(data).is_none())?;
    let hint = other_nodes_hint(&config.data_path.pin_root, None);
    let directory = data.root().display();
    (!hint.is_empty()).then(|| format!("the data path was not removed, because {directory} has no node ID{hint}"))
}

/// Removes everything. Needs `data_dir` and `pin_root` of the configuration; the agent must not be
/// running. A failed step does not prevent the following ones.
pub fn purge(config: &AgentConfig) -> LocalBoxFuture<'_, Result<(), PurgeError>> {
    Box::pin(async move {
        let data = DataDir::inspect(&config.data_dir)?;
        wait_for_agent_exit(&data).await?;
        if !config.mode.runs_tasks() {
            return Ok(());
        }
        wait_for_networking_exit(&data).await;
        let engines = engines(config, &data);
        let mut leftovers = kill_tasks(&data).await;
        leftovers.extend(stop_daemons(&data));
        leftovers.extend(csi::release_all(data.root()).err().map(|error| format!("CSI volumes ({error})")));
        leftovers.extend(Cni::new(data.root(), config.tasks.cni.clone()).detach_all().await);
        if let Some(id) = node_id(&data) {
            leftovers.extend(remove_containers(&engines, &id.short()).await);
            leftovers.extend(remove_kernel_state(config, id).await);
        }
        if leftovers.is_empty() {
            leftovers.extend(
                remove_alloc_data(&data).err().map(|error| format!("files in {} ({error})", data.root().display())),
            );
        }
        if leftovers.is_empty() { Ok(()) } else { Err(PurgeError::Leftovers(leftovers)) }
    })
}

/// Claims a node for this process until the socket is dropped. This needs no file, so it also works for an agent whose
/// data directory was deleted while it runs.
pub(crate) fn claim(id: NodeId) -> io::Result<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("meshctl-agent-{id}"))?)
}

/// Removes the tasks and network of a node whose data directory is gone.
pub fn purge_node(config: &AgentConfig, id: NodeId) -> LocalBoxFuture<'_, Result<(), PurgeError>> {
    Box::pin(async move {
        let _claim = claim(id).map_err(|_| PurgeError::Running(id))?;
        // An agent that failed to bind its claim socket still has the maps open.
        if bpf_loader::process_using_maps(&config.data_path.pin_root, &id.to_string()).is_some() {
            return Err(PurgeError::Running(id));
        }
        let engines = [config.docker.socket.clone(), config.podman.socket.clone()].into();
        let mut leftovers = remove_containers(&engines, &id.short()).await;
        let ended = cgroups::kill_node(&id.short());
        leftovers.extend(ended.err().map(|error| format!("processes of node {id} ({})", one_line(&error))));
        leftovers.extend(remove_kernel_state(config, id).await);
        if leftovers.is_empty() { Ok(()) } else { Err(PurgeError::Leftovers(leftovers)) }
    })
}

/// Removes a node's network and cgroups. Returns what could not be removed.
async fn remove_kernel_state(config: &AgentConfig, id: NodeId) -> Vec<String> {
    let network = if may_have_data_path(config, id) { remove_data_path(config, id).await } else { Ok(()) };
    let network = network.err().map(|error| format!("the network of node {id} ({})", one_line(&error)));
    let cgroups = cgroups::remove_node(&id.short());
    let cgroups = cgroups.err().map(|error| format!("cgroups of node {id} ({})", one_line(&error)));
    network.into_iter().chain(cgroups).collect()
}

async fn remove_data_path(config: &AgentConfig, id: NodeId) -> Result<(), impl std::error::Error> {
    let saved_settings = agent_net::SavedSettingsFile::in_data_dir(&config.data_dir);
    agent_net::purge(id, &config.data_path.pin_root, Some(saved_settings)).await
}

fn may_have_data_path(config: &AgentConfig, id: NodeId) -> bool {
    match config.mode {
        AgentMode::Full => true,
        _ if config.data_path.pin_root.join(id.to_string()).exists() => true,
        AgentMode::Auto => preflight::check_data_path_support(config).is_ok(),
        AgentMode::NoDataPath | AgentMode::NoTasks => false,
    }
}

/// Removes the data path of a stopped agent, including the networks of its allocations: programs, maps,
/// interfaces, addresses, firewall rules, DNS and the ingress. Tasks, files and the node's identity
/// remain, and the next agent sets everything up again.
pub fn detach(config: &AgentConfig) -> LocalBoxFuture<'_, Result<(), PurgeError>> {
    Box::pin(async move {
        let data = DataDir::inspect(&config.data_dir)?;
        wait_for_agent_exit(&data).await?;
        let mut leftovers = stop_daemons(&data);
        leftovers.extend(Cni::new(data.root(), config.tasks.cni.clone()).detach_all().await);
        if let Some(id) = node_id(&data).filter(|id| may_have_data_path(config, *id)) {
            let network = remove_data_path(config, id).await;
            leftovers.extend(network.err().map(|error| format!("the network of node {id} ({})", one_line(&error))));
        }
        if leftovers.is_empty() { Ok(()) } else { Err(PurgeError::Leftovers(leftovers)) }
    })
}

/// Sockets of all container engines that may have tasks of this node: the configured ones, and those
/// recorded by the tasks.
fn engines(config: &AgentConfig, data: &DataDir) -> BTreeSet<PathBuf> {
    let controls = control_directories(&data.allocs());
    let used = controls.iter().filter_map(|control| match TaskSpec::read(control).ok()??.isolation {
        Isolation::Container(task) => Some(task.container.socket),
        Isolation::Exec(_) | Isolation::Raw => None,
    });
    used.chain([config.docker.socket.clone(), config.podman.socket.clone()]).collect()
}

/// Removes containers that have no supervisor, such as sandboxes. Returns what could not be removed.
async fn remove_containers(engines: &BTreeSet<PathBuf>, node: &str) -> Vec<String> {
    let mut leftovers = Vec::new();
    for socket in engines {
        let cleared = drivers::clear_engine(socket, node).await;
        leftovers
            .extend(cleared.err().map(|error| format!("containers of {} ({})", socket.display(), one_line(&error))));
    }
    leftovers
}

/// Stops the node's daemons. Returns those that could not be stopped.
fn stop_daemons(data: &DataDir) -> Vec<String> {
    let node = node_id(data).map(|id| id.short());
    let root = data.root();
    let node = node.as_deref();
    let results = [
        ("the DNS resolver", resolver::DAEMON.stop(&resolver::directory(root), node)),
        ("the ingress", ingress::DAEMON.remove(&ingress::directory(root), node)),
        ("the service mesh", service_mesh::DAEMON.remove(&service_mesh::directory(root), node)),
    ];
    let failed = results.into_iter().filter_map(|(daemon, result)| Some((daemon, result.err()?)));
    failed.map(|(daemon, error)| format!("{daemon} ({})", one_line(&error))).collect()
}

/// Waits until the state file is released: an agent that was just dropped or killed may hold it a
/// moment longer.
async fn wait_for_agent_exit(data: &DataDir) -> Result<(), PurgeError> {
    let deadline = Instant::now() + AGENT_EXIT_TIMEOUT;
    loop {
        match Store::open_existing(&data.state_file()) {
            Err(StoreError::InUse { .. }) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Err(error @ StoreError::InUse { .. }) => return Err(PurgeError::InUse(error)),
            _ => return Ok(()),
        }
    }
}

/// Waits until the node is no longer claimed. The networking thread of an agent in this process outlives the agent for
/// a moment, and would start again what is removed, such as the DNS resolver. Any process can bind the claim socket, so
/// the purge continues after a timeout.
async fn wait_for_networking_exit(data: &DataDir) {
    let (Some(id), deadline) = (node_id(data), Instant::now() + NETWORKING_EXIT_TIMEOUT) else { return };
    while claim(id).is_err() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

/// The node's id from the state file or, if that is damaged, from the certificate. `None` for a node
/// that never started.
fn node_id(data: &DataDir) -> Option<NodeId> {
    let from_state = || Store::open_existing(&data.state_file()).ok()?.known_node_id().ok()?;
    from_state().or_else(|| data.certified_node_id())
}

/// Deletes the allocations' files and records. The node keeps its id and certificate. A damaged state
/// file is kept for analysis.
fn remove_alloc_data(data: &DataDir) -> io::Result<()> {
    if let Ok(store) = Store::open_existing(&data.state_file()) {
        store.remove_all_allocs().map_err(io::Error::other)?;
    }
    let unless_missing = |outcome: io::Result<()>| match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    };
    unless_missing(fs::remove_file(ingress::saved_routing(data.root())))?;
    unless_missing(fs::remove_file(ingress::saved_assets(data.root())))?;
    let removed = fs::remove_dir_all(data.allocs());
    if removed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        // Without CAP_DAC_OVERRIDE, a directory that a task has made read-only cannot be emptied.
        make_writable(&data.allocs())?;
        return fs::remove_dir_all(data.allocs());
    }
    unless_missing(removed)
}

/// Gives the owner full access to a directory and those below it. Follows no links.
fn make_writable(top: &Path) -> io::Result<()> {
    let mut pending = vec![top.to_owned()];
    while let Some(dir) = pending.pop() {
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o700))?;
        for entry in fs::read_dir(&dir)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                pending.push(entry.path());
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::extract::Request;
    use axum::http::Method;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tokio::net::UnixListener;

    /// Simulates an engine with one container; returns the paths of its DELETE requests.
    fn engine(socket: &Path) -> Arc<Mutex<Vec<String>>> {
        let removed = Arc::new(Mutex::new(Vec::new()));
        let requests = Arc::clone(&removed);
        let handler = async move |request: Request| {
            let method = request.method();
            let path = request.uri().path();
            if method == Method::DELETE {
                requests.lock().push(path.to_owned());
            }
            let found = match path.rsplit_once('/') {
                Some((_, "json")) if path.ends_with("/images/json") => {
                    r#"[{"RepoTags":["meshctl-sandbox:1","web:1"]}]"#
                }
                Some((_, "json")) => r#"[{"Id":"sandbox","Labels":{}}]"#,
                _ => "[]",
            };
            ([("api-version", "1.41"), ("server", "Docker/20 (linux)")], found)
        };
        let router = Router::new().fallback(handler);
        let listener = UnixListener::bind(socket).unwrap();
        tokio::spawn(async move { axum::serve(listener, router).await });
        removed
    }

    #[test]
    fn an_unused_data_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
        config.data_dir = dir.path().join("data");
        let error = check_data(&config).unwrap_err().to_string();
        assert!(error.contains(&config.data_dir.display().to_string()), "{error}");
        DataDir::open(&config.data_dir).unwrap();
        check_data(&config).unwrap();
    }

    /// The settings of a node that has had an agent, and its id.
    fn node(dir: &Path, number: u128) -> (AgentConfig, NodeId) {
        let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
        (config.data_dir, config.data_path.pin_root) = (dir.join("data"), dir.join("pins"));
        config.docker.socket = dir.join("docker.sock");
        config.podman.socket = dir.join("not-there.sock");
        let data = DataDir::open(&config.data_dir).unwrap();
        let bits = u128::from(std::process::id()) << 96 | number;
        (config, Store::open(&data.state_file()).unwrap().node_id(bits).unwrap())
    }

    #[tokio::test]
    async fn containers_without_a_task_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (config, _) = node(dir.path(), 9);
        let removed = engine(&config.docker.socket);
        purge(&config).await.unwrap();
        assert_eq!(*removed.lock(), ["/v1.41/containers/sandbox", "/v1.41/images/meshctl-sandbox:1"]);
    }

    #[tokio::test]
    async fn nothing_is_removed_while_a_thread_of_the_agent_still_works() {
        let dir = tempfile::tempdir().unwrap();
        let (config, id) = node(dir.path(), 11);
        let removed = engine(&config.docker.socket);
        let of_thread = claim(id).unwrap();
        let thread = async {
            sleep(10 * POLL_INTERVAL).await;
            assert!(removed.lock().is_empty());
            drop(of_thread);
        };
        tokio::join!(purge(&config), thread).0.unwrap();
        assert!(!removed.lock().is_empty());
    }

    #[tokio::test]
    async fn a_node_with_a_running_agent_is_not_purged() {
        let config = AgentConfig::for_address([127, 0, 0, 1].into());
        let id = NodeId::from_random(u128::from(std::process::id()) << 96 | 10);
        let _agent = claim(id).unwrap();
        assert!(matches!(purge_node(&config, id).await, Err(PurgeError::Running(running)) if running == id));
    }

    #[test]
    fn a_node_without_its_directory_is_found_by_its_pins() {
        let dir = tempfile::tempdir().unwrap();
        let own = NodeId::from_random(1);
        let gone = NodeId::from_random(2);
        [own, gone].iter().for_each(|node| fs::create_dir(dir.path().join(node.to_string())).unwrap());
        let hint = other_nodes_hint(dir.path(), Some(own));
        assert!(hint.contains(&format!("-node {gone}`")) && !hint.contains(&own.to_string()), "{hint}");
        assert_eq!(other_nodes_hint(&dir.path().join("no"), None), "");
    }
}

//! Requests to a container engine. The supervisor decides about their order.

use crate::archive;
use crate::create_body::{body, update};
use crate::error::EngineError;
use crate::frames::Frames;
use crate::requests::{self, PODMAN, REQUEST_TIMEOUT, Version, upgrade};
use crate::spec::{ContainerSpec, LABEL_NODE, Limits};
use bollard::Docker;
use bollard::errors::Error;
use bollard::models::{ContainerInspectResponse, ContainerStateStatusEnum, ContainerSummary};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, DownloadFromContainerOptionsBuilder, InspectContainerOptions,
    KillContainerOptionsBuilder, ListContainersOptionsBuilder, RemoveContainerOptionsBuilder, StartContainerOptions,
    WaitContainerOptionsBuilder,
};
use futures::StreamExt;
use ordered::CollectMap;
use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::unix::OwnedWriteHalf;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const EXIT_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// Largest file that is read from a container, such as `/etc/passwd`.
const FILE_BYTES_MAX: usize = 4 << 20;

/// An engine's API. Every call opens a new connection.
#[derive(Clone, Debug)]
pub struct Engine {
    pub(crate) docker: Docker,
    pub(crate) socket: PathBuf,
    pub version: Version,
}

/// State of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub id: String,
    pub running: bool,
    /// The container has ended, and its exit status is final.
    pub exited: bool,
    /// Process id of its first process on the node; 0 if it is not running.
    pub pid: i32,
    /// Negative while unknown.
    pub exit_code: i64,
    pub oom_killed: bool,
    /// Why the container could not be started; empty otherwise.
    pub error: String,
    /// The file on the node that is its `/etc/resolv.conf`.
    pub resolv_conf_path: String,
    /// The `STOPSIGNAL` of its image, a name or a number; empty if there is none.
    pub stop_signal: String,
    pub labels: BTreeMap<String, String>,
}

/// A container found by its labels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedContainer {
    pub id: String,
    pub labels: BTreeMap<String, String>,
}

impl Engine {
    /// Connects to an engine and negotiates the API version.
    pub async fn open(socket: &Path) -> Result<Self, EngineError> {
        let (version, theirs) = requests::ping(socket).await?;
        let ours = bollard::API_DEFAULT_VERSION;
        let negotiated = if theirs < *ours { &theirs } else { ours };
        let docker = Docker::connect_with_unix(&socket.to_string_lossy(), REQUEST_TIMEOUT.as_secs(), negotiated);
        let docker = docker.map_err(EngineError::from_engine("create the API client"))?;
        Ok(Self { docker, socket: socket.to_owned(), version })
    }

    /// The engine's description of itself and its machine, as `docker info` shows it.
    pub async fn info(&self) -> Result<serde_json::Value, EngineError> {
        requests::get(&self.socket, "query the engine's properties", "/info").await
    }

    /// Creates a task's container. A leftover with the same name from an earlier attempt is removed first,
    /// unless it belongs to somebody else.
    pub async fn create(&self, spec: &ContainerSpec) -> Result<String, EngineError> {
        match self.try_create(spec).await {
            Err(error) if error.status() == Some(409) => {
                self.remove_own(&spec.name, spec.labels.get(LABEL_NODE)).await?;
                self.try_create(spec).await
            }
            other => other,
        }
    }

    async fn try_create(&self, spec: &ContainerSpec) -> Result<String, EngineError> {
        let options = CreateContainerOptionsBuilder::default().name(&spec.name).build();
        let created = self.docker.create_container(Some(options), body(spec, self.version.name == PODMAN)).await;
        created.map(|created| created.id).map_err(EngineError::from_engine("create the container"))
    }

    async fn remove_own(&self, name: &str, node: Option<&String>) -> Result<(), EngineError> {
        let Some(found) = self.status(name).await? else { return Ok(()) };
        if node.is_none() || found.labels.get(LABEL_NODE) != node {
            return Err(EngineError::Other(format!(
                "container {name} already exists and does not belong to this node; remove it"
            )));
        }
        self.remove(&found.id).await
    }

    pub async fn start(&self, id: &str) -> Result<(), EngineError> {
        let started = self.docker.start_container(id, None::<StartContainerOptions>).await;
        started.map(drop).map_err(EngineError::from_engine("start the container"))
    }

    /// Attaches to a container's output, and with `interactive` to its input. Attach before starting the
    /// container to get all of its output.
    pub async fn attach(&self, id: &str, tty: bool) -> Result<(Frames, OwnedWriteHalf), EngineError> {
        let path = format!("/containers/{id}/attach?stream=1&stdout=1&stderr=1");
        upgrade(&self.socket, "attach to the container", &path, "", tty).await
    }

    /// The container's state; `None` if it does not exist.
    pub async fn status(&self, id: &str) -> Result<Option<Status>, EngineError> {
        let deadline = Instant::now() + EXIT_STATUS_TIMEOUT;
        loop {
            match self.inspect(id).await {
                Err(error) if is_process_gone(&error) && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL / 5).await;
                }
                other => return other,
            }
        }
    }

    async fn inspect(&self, id: &str) -> Result<Option<Status>, EngineError> {
        match self.docker.inspect_container(id, None::<InspectContainerOptions>).await {
            Ok(found) => Ok(Some(status(found))),
            Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(None),
            Err(Error::JsonDataError { .. }) => match self.inspect_stopped(id).await {
                Err(EngineError::Refused { status: 404, .. }) => Ok(None),
                found => found.map(Some),
            },
            Err(error) => Err(EngineError::from_engine("inspect the container")(error)),
        }
    }

    /// Reads the state of a container that Podman calls `stopped`, which the client library does not know:
    /// the container has exited and its status is known, but it is not cleaned up yet.
    async fn inspect_stopped(&self, id: &str) -> Result<Status, EngineError> {
        let response = requests::get(&self.socket, "inspect the container", &format!("/containers/{id}/json")).await?;
        let state = &response["State"];
        let labels = serde_json::from_value(response["Config"]["Labels"].clone()).unwrap_or_default();
        let exit_code = state["ExitCode"].as_i64().unwrap_or(-1);
        let exited = state["Status"] == "stopped" && exit_code >= 0;
        Ok(Status { id: id.to_owned(), exited, exit_code, labels, ..Status::default() })
    }

    /// Waits until the container is not running; `None` if it does not exist any more.
    pub async fn wait(&self, id: &str) -> Result<Option<Status>, EngineError> {
        loop {
            let options = WaitContainerOptionsBuilder::default().condition("not-running").build();
            let code = match self.docker.wait_container(id, Some(options)).next().await {
                Some(Ok(end)) => Some(end.status_code),
                Some(Err(Error::DockerContainerWaitError { code, .. })) => Some(code),
                _ => None,
            };
            match self.final_status(id).await? {
                Some(status) if status.running => tokio::time::sleep(POLL_INTERVAL).await,
                other => {
                    let response = |status: Status| match code {
                        // The wait returned an exit code before the container's state has it. 0 is ignored, because
                        // Podman may return 0 or -1 before it knows.
                        Some(exit_code @ 1..) if !status.exited => Status { exit_code, ..status },
                        _ => status,
                    };
                    return Ok(other.map(response));
                }
            }
        }
    }

    /// Waits for the final exit status: Podman reports the end of a container some time before it.
    async fn final_status(&self, id: &str) -> Result<Option<Status>, EngineError> {
        let deadline = Instant::now() + EXIT_STATUS_TIMEOUT;
        loop {
            match self.status(id).await? {
                Some(status) if !status.running && !status.exited && Instant::now() < deadline => {
                    tokio::time::sleep(POLL_INTERVAL / 5).await;
                }
                other => return Ok(other),
            }
        }
    }

    /// Changes the CPU and memory limits of a running container.
    pub async fn resize(&self, id: &str, limits: &Limits) -> Result<(), EngineError> {
        let resized = self.docker.update_container(id, update(limits)).await;
        resized.map_err(EngineError::from_engine("change the container's limits"))
    }

    /// Sends a signal to the container. One that is not running counts as success.
    pub async fn kill(&self, id: &str, signal: &str) -> Result<(), EngineError> {
        let options = KillContainerOptionsBuilder::default().signal(signal).build();
        let killed = self.docker.kill_container(id, Some(options)).await;
        match killed.map_err(EngineError::from_engine("signal the container")) {
            Err(EngineError::Refused { status: 404 | 409, .. }) => Ok(()),
            // Podman's message for a container that has just ended.
            Err(EngineError::Refused { status: 500, message, .. }) if message.contains("state improper") => Ok(()),
            other => other,
        }
    }

    /// Removes a container with its processes and anonymous volumes. A missing one counts as success.
    pub async fn remove(&self, id: &str) -> Result<(), EngineError> {
        let options = RemoveContainerOptionsBuilder::default().force(true).v(true).build();
        for _ in 0..100 {
            let removed = self.docker.remove_container(id, Some(options.clone())).await;
            match removed.map_err(EngineError::from_engine("remove the container")) {
                Err(EngineError::Refused { status: 404, .. }) => return Ok(()),
                // Another removal is in progress. The name is taken until it has finished.
                Err(EngineError::Refused { status: 409, .. }) => tokio::time::sleep(POLL_INTERVAL).await,
                other => return other,
            }
        }
        Err(EngineError::Other(format!(
            "failed to remove container {id}: timed out waiting for another removal; check the engine's log"
        )))
    }

    pub async fn has_volume(&self, name: &str) -> Result<bool, EngineError> {
        match self.docker.inspect_volume(name).await.map_err(EngineError::from_engine("inspect the volume")) {
            Err(EngineError::Refused { status: 404, .. }) => Ok(false),
            found => found.map(|_| true),
        }
    }

    /// All containers of a node, running or not.
    pub async fn list(&self, node: &str) -> Result<Vec<ListedContainer>, EngineError> {
        let filters = HashMap::from([("label", vec![format!("{LABEL_NODE}={node}")])]);
        let options = ListContainersOptionsBuilder::default().all(true).filters(&filters).build();
        let found = self.docker.list_containers(Some(options)).await;
        let found = found.map_err(EngineError::from_engine("list containers"))?;
        Ok(found.into_iter().filter_map(listed_container).collect())
    }

    /// Bytes that a node's containers have written to their writable layers. Expensive: the engine sums up
    /// all files.
    pub async fn writable_layer_sizes(&self, node: &str) -> Result<Vec<(ListedContainer, u64)>, EngineError> {
        let filters = HashMap::from([("label", vec![format!("{LABEL_NODE}={node}")])]);
        let options = ListContainersOptionsBuilder::default().size(true).filters(&filters).build();
        let found = self.docker.list_containers(Some(options)).await;
        let found = found.map_err(EngineError::from_engine("read the containers' disk usage"))?;
        let sized = found.into_iter().filter_map(|container| {
            let bytes = container.size_rw.and_then(|bytes| u64::try_from(bytes).ok())?;
            Some((listed_container(container)?, bytes))
        });
        Ok(sized.collect())
    }

    /// Reads a file from a container, running or not; `None` if it does not exist.
    pub async fn file(&self, id: &str, path: &str) -> Result<Option<String>, EngineError> {
        let options = DownloadFromContainerOptionsBuilder::default().path(path).build();
        let mut parts = Box::pin(self.docker.download_from_container(id, Some(options)));
        let mut archive = Vec::new();
        while let Some(part) = parts.next().await {
            match part.map_err(EngineError::from_engine("copy a file out of the container")) {
                Ok(part) if archive.len() + part.len() <= FILE_BYTES_MAX => archive.extend_from_slice(&part),
                Ok(_) => {
                    return Err(EngineError::Other(format!("{path} in the image exceeds {FILE_BYTES_MAX} bytes")));
                }
                Err(EngineError::Refused { status: 404, .. }) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(archive::first_file(&archive).map(|text| String::from_utf8_lossy(text).into_owned()))
    }
}

/// Whether Podman failed to find a supposedly running container's process in /proc, because it has just exited.
fn is_process_gone(error: &EngineError) -> bool {
    matches!(error, EngineError::Refused { status: 500, message, .. }
        if message.contains("/proc/") && message.contains("no such"))
}

fn listed_container(container: ContainerSummary) -> Option<ListedContainer> {
    Some(ListedContainer { id: container.id?, labels: container.labels.unwrap_or_default().into_iter().collect_map() })
}

fn status(found: ContainerInspectResponse) -> Status {
    let state = found.state.unwrap_or_default();
    let exit_code = state.exit_code.unwrap_or(-1);
    let over = matches!(state.status, Some(ContainerStateStatusEnum::EXITED | ContainerStateStatusEnum::DEAD));
    let config = found.config.unwrap_or_default();
    Status {
        id: found.id.unwrap_or_default(),
        running: state.running.unwrap_or(false),
        exited: over && exit_code >= 0,
        pid: state.pid.and_then(|pid| i32::try_from(pid).ok()).unwrap_or(0),
        exit_code,
        oom_killed: state.oom_killed.unwrap_or(false),
        error: state.error.unwrap_or_default(),
        resolv_conf_path: found.resolv_conf_path.unwrap_or_default(),
        stop_signal: config.stop_signal.unwrap_or_default(),
        labels: config.labels.unwrap_or_default().into_iter().collect_map(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::UnixListener;

    /// Gives each connection's first request the next of these answers.
    async fn mock_engine(listener: UnixListener, answers: [(&str, &str); 2]) {
        for (status, body) in answers {
            let (mut client, _) = listener.accept().await.expect("a client");
            let _ = client.read(&mut [0; 4096]).await.expect("a request");
            let head = format!("HTTP/1.1 {status}\r\ncontent-type: application/json\r\nconnection: close");
            let answer = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            client.write_all(answer.as_bytes()).await.expect("the answer is taken");
        }
    }

    #[tokio::test]
    async fn container_that_exits_during_inspect_is_reported_as_exited() {
        let dir = tempfile::tempdir().expect("dir");
        let socket = dir.path().join("sock");
        let gone = r#"{"message":"read /proc/3484/cgroup: no such process"}"#;
        let ended =
            r#"{"Id":"c","State":{"Status":"exited","Running":false,"ExitCode":3},"Config":{"StopSignal":"SIGINT"}}"#;
        let answers = [("500 Internal Server Error", gone), ("200 OK", ended)];
        let engine = mock_engine(UnixListener::bind(&socket).expect("listens"), answers);
        let docker = Docker::connect_with_unix(&socket.to_string_lossy(), 5, bollard::API_DEFAULT_VERSION);
        let version = Version { name: PODMAN.into(), version: String::new() };
        let client = Engine { docker: docker.expect("a client"), socket, version };
        let (status, ()) = tokio::join!(client.status("c"), engine);
        let status = status.expect("an answer").expect("a container");
        assert!(status.exited && status.exit_code == 3 && status.stop_signal == "SIGINT", "{status:?}");
    }
}

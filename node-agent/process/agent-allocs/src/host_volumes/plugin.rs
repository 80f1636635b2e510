//! External host volume plugins: executables that follow Nomad's specification. The operation is their argument, the
//! volume is in `DHV_…` variables, and they print JSON.

use super::{HostVolumeError, Result};
use crate::cni::ProcessGroup;
use agent_core::util::clock::human;
use futures::future::join_all;
use model::node::dynamic_volume::MKDIR_PLUGIN;
use model::{HostVolumeId, Node, validation};
use nomad_api::NodeVolume;
use ordered::CollectMap;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, SystemTime};
use std::{fs, io};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::time::timeout;

const FINGERPRINT_TIMEOUT: Duration = Duration::from_secs(5);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);
const OUTPUT_BYTES_MAX: u64 = 64 << 10;
const VERSION_BYTES_MAX: usize = 64;
/// The version that Nomad reports for its `mkdir`, which constraints may name.
const MKDIR_VERSION: &str = "0.0.1";

type Variables = Vec<(&'static str, String)>;

pub(super) struct Plugins {
    dir: PathBuf,
    /// The variables that are the same for all volumes.
    of_node: Variables,
    /// The outcome of each executable's fingerprint, with the modification time that it had then.
    known: Mutex<BTreeMap<String, (SystemTime, Option<String>)>>,
}

/// The output of `create`.
#[derive(Deserialize)]
pub(super) struct Created {
    pub path: PathBuf,
    #[serde(default)]
    pub bytes: u64,
}

impl Plugins {
    pub(super) fn new(dir: PathBuf, volumes_dir: &Path, node: &Node) -> Self {
        let of_node = vec![
            ("DHV_PLUGIN_DIR", dir.display().to_string()),
            ("DHV_VOLUMES_DIR", volumes_dir.display().to_string()),
            ("DHV_NODE_ID", node.id.to_string()),
            ("DHV_NODE_POOL", node.pool.clone()),
        ];
        Self { dir, of_node, known: Mutex::default() }
    }

    /// The versions of all plugins that work, by name. Only new and changed executables are run.
    pub(super) async fn versions(&self) -> BTreeMap<String, String> {
        let before = self.known.lock().clone();
        let fingerprint = async |(name, modified): (String, SystemTime)| {
            let version = match before.get(&name).filter(|(then, _)| *then == modified) {
                Some((_, version)) => version.clone(),
                None => self.fingerprint(&name).await,
            };
            (name, (modified, version))
        };
        let found: BTreeMap<_, _> =
            join_all(executables(&self.dir).into_iter().map(fingerprint)).await.into_iter().collect_map();
        self.known.lock().clone_from(&found);
        let external = found.into_iter().filter_map(|(name, (_, version))| Some((name, version?)));
        external.chain([(MKDIR_PLUGIN.to_owned(), MKDIR_VERSION.to_owned())]).collect_map()
    }

    pub(super) async fn create(&self, id: HostVolumeId, volume: &NodeVolume) -> Result<Created> {
        let mut variables = self.variables(id, volume);
        variables.push(("DHV_CAPACITY_MIN_BYTES", volume.capacity_min.to_string()));
        variables.push(("DHV_CAPACITY_MAX_BYTES", volume.capacity_max.to_string()));
        let output = self.call(&volume.plugin, "create", variables, OPERATION_TIMEOUT).await?;
        let is_usable = |created: &Created| created.path.is_absolute() && created.path.exists();
        serde_json::from_value(output).ok().filter(is_usable).ok_or_else(|| HostVolumeError::Plugin {
            plugin: volume.plugin.clone(),
            operation: "create",
            message: r#"expected output such as {"path": "/an/existing/path", "bytes": 0}"#.to_owned(),
        })
    }

    pub(super) async fn delete(&self, id: HostVolumeId, volume: &NodeVolume) -> Result<()> {
        let mut variables = self.variables(id, volume);
        variables.push(("DHV_CREATED_PATH", volume.path.clone()));
        self.call(&volume.plugin, "delete", variables, OPERATION_TIMEOUT).await.map(drop)
    }

    async fn fingerprint(&self, plugin: &str) -> Option<String> {
        let output = self.call(plugin, "fingerprint", Vec::new(), FINGERPRINT_TIMEOUT).await;
        let version = output.as_ref().ok().and_then(|output| output["version"].as_str());
        let version = version.filter(|version| (1..=VERSION_BYTES_MAX).contains(&version.len()));
        if version.is_none() {
            let reason = match &output {
                Err(HostVolumeError::Plugin { message, .. }) => message.as_str(),
                _ => r#"expected output such as {"version": "0.1.0"}"#,
            };
            tracing::warn!(plugin, reason, "ignoring a host volume plugin whose `fingerprint` failed");
        }
        version.map(str::to_owned)
    }

    fn variables(&self, id: HostVolumeId, volume: &NodeVolume) -> Variables {
        let parameters = if volume.parameters.is_empty() { Value::Null } else { json!(volume.parameters) };
        let of_volume = [
            ("DHV_NAMESPACE", volume.namespace.clone()),
            ("DHV_VOLUME_NAME", volume.name.clone()),
            ("DHV_VOLUME_ID", id.to_string()),
            ("DHV_PARAMETERS", parameters.to_string()),
        ];
        self.of_node.iter().cloned().chain(of_volume).collect()
    }

    /// Returns the plugin's output; `null` if that is not JSON.
    async fn call(
        &self,
        plugin: &str,
        operation: &'static str,
        variables: Variables,
        limit: Duration,
    ) -> Result<Value> {
        let failed = |message: String| HostVolumeError::Plugin { plugin: plugin.to_owned(), operation, message };
        validation::storage_name(plugin).map_err(|reason| failed(reason.into()))?;
        let mut command = Command::new(self.dir.join(plugin));
        // The agent's own environment may have its join token and cloud credentials.
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.arg(operation).env("DHV_OPERATION", operation).envs(variables);
        let ran =
            timeout(limit, run(command)).await.map_err(|_| failed(format!("timed out after {}", human(limit))))?;
        let ran = ran.map_err(|error| failed(error.to_string()))?;
        let output: Value = serde_json::from_slice(&ran.stdout).unwrap_or_default();
        if ran.status.success() {
            return Ok(output);
        }
        // Only `error` is meant for the API's callers.
        tracing::warn!(plugin, operation, stderr = %String::from_utf8_lossy(&ran.stderr).trim(), "host volume plugin failed");
        Err(failed(match output["error"].as_str() {
            Some(error) => error.replace('\n', " "),
            None => format!("{}; see the agent's log", ran.status),
        }))
    }
}

/// The names of the executables in the directory, with their modification times.
fn executables(dir: &Path) -> Vec<(String, SystemTime)> {
    let executable = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let file = fs::metadata(entry.path()).ok()?;
        let is_plugin = name != MKDIR_PLUGIN && validation::storage_name(&name).is_ok();
        (is_plugin && file.is_file() && file.permissions().mode() & 0o111 != 0).then_some((name, file.modified().ok()?))
    };
    fs::read_dir(dir).into_iter().flatten().flatten().filter_map(executable).collect()
}

/// Dropping the future ends the program with all that it started.
async fn run(mut command: Command) -> io::Result<std::process::Output> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).process_group(0).spawn()?;
    let group = ProcessGroup::led_by(&child);
    let (stdout, stderr) = tokio::try_join!(read_head(child.stdout.take()), read_head(child.stderr.take()))?;
    let status = child.wait().await?;
    group.release();
    Ok(std::process::Output { status, stdout, stderr })
}

/// Reads a pipe to its end, and returns the beginning.
async fn read_head(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    if let Some(mut pipe) = pipe {
        (&mut pipe).take(OUTPUT_BYTES_MAX).read_to_end(&mut head).await?;
        tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    }
    Ok(head)
}

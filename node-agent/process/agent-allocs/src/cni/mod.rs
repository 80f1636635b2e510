//! Networks of mode `cni/NAME`: runs the node's CNI plugins, as the CNI specification describes.
//!
//! ```text
//!  config directory ──> Network ──ADD──> plugin ──result──> plugin ──result──> address, name servers
//!                                └─ record in cni/ ──DEL──> the same plugins, in reverse
//! ```
//!
//! A record is written before any plugin runs, so that whatever an agent leaves behind can be undone later, also after
//! the configuration was changed.

mod result;
#[cfg(test)]
mod tests;

pub use result::CniResult;

use agent_core::config::CniDirectories;
use agent_core::node::cni_config::{CniConfigError, NetworkConfig, files, offered_versions, plugin_type, with_version};
use agent_core::node::data_dir::write_private;
use agent_core::util::clock::human;
use agent_core::util::system::boot_id;
use model::{AllocId, Allocation};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::time::timeout;
use usertext::one_line;

/// The interface's name inside the allocation.
const INTERFACE: &str = "eth0";
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(60);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub enum CniError {
    #[error("failed to read the kernel's boot id")]
    BootId(#[source] io::Error),
    #[error("the group names no CNI network")]
    NoNetworkName,
    #[error("CNI network {name} not found in {}", directory.display())]
    NetworkNotFound { name: String, directory: PathBuf },
    #[error(transparent)]
    Config(#[from] CniConfigError),
    #[error("meshctl and the plugins of network {0} support none of its `cniVersions` in common")]
    NoCommonVersion(String),
    #[error("CNI plugin {0} not found; check `cni_path`")]
    PluginNotFound(String),
    #[error("invalid `cni_path`")]
    PluginPath(#[from] std::env::JoinPathsError),
    #[error("CNI plugin {plugin} ({command}): {message}")]
    Plugin { plugin: String, command: &'static str, message: String },
    #[error("the CNI plugins assigned no address")]
    NoAddress,
    #[error("failed to access the allocation's CNI record")]
    Record(#[from] io::Error),
    #[error("invalid CNI record")]
    InvalidRecord(#[from] serde_json::Error),
    #[error("the network namespace was recreated")]
    NetnsReplaced,
    #[error("an earlier ADD was interrupted")]
    Interrupted,
}

/// Attaches allocations to CNI networks.
#[derive(Clone, Debug)]
pub struct Cni {
    records: PathBuf,
    directories: CniDirectories,
}

/// What `CHECK` and `DEL` need to know of an attachment.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// The machine's boot id: no network outlives a boot.
    boot: String,
    /// The network's file, with the negotiated version as its `cniVersion`.
    network: String,
    plugins: Vec<PathBuf>,
    netns: PathBuf,
    /// The namespace's cookie, which no other one gets until the next boot.
    cookie: Option<u64>,
    args: String,
    capabilities: Value,
    /// `None` until `ADD` has succeeded.
    result: Option<Value>,
}

impl Cni {
    pub fn new(data_dir: &Path, directories: CniDirectories) -> Self {
        Self { records: data_dir.join("cni"), directories }
    }

    /// Attaches an allocation's namespace to its network, unless an earlier agent has done so.
    pub async fn attach(&self, alloc: &Allocation, netns: &Path) -> Result<CniResult, CniError> {
        let boot = boot_id().map_err(CniError::BootId)?;
        if let Some(record) = self.read_record(alloc.id)? {
            match record.check(alloc.id, netns, &boot).await {
                Ok(attachment) => return Ok(attachment),
                Err(error) => {
                    tracing::info!(reason = one_line(&error), "reattaching the allocation to its CNI network")
                }
            }
            self.detach(alloc.id).await?;
        }
        let mut record = self.new_record(alloc, netns, boot)?;
        record.negotiate_version(alloc.id).await?;
        self.write_record(alloc.id, &record)?;
        match record.add(alloc.id).await {
            Ok(result) => {
                let attachment = CniResult::read(&result);
                record.result = Some(result);
                self.write_record(alloc.id, &record)?;
                attachment
            }
            Err(error) => {
                // If this fails too, the next attempt begins with it.
                if let Err(error) = self.detach(alloc.id).await {
                    tracing::warn!(error = one_line(&error), "failed to roll back a failed CNI ADD; will retry");
                }
                Err(error)
            }
        }
    }

    /// Detaches an allocation, if it is attached.
    pub async fn detach(&self, id: AllocId) -> Result<(), CniError> {
        let Some(record) = self.read_record(id)? else { return Ok(()) };
        record.delete(id).await?;
        match fs::remove_file(self.file(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Detaches allocations that are no longer live. Returns log lines.
    pub async fn remove_leaks(&self, is_live: &(dyn Fn(AllocId) -> bool + Sync)) -> Vec<String> {
        let mut lines = Vec::new();
        for id in self.attached_allocs().into_iter().filter(|id| !is_live(*id)) {
            lines.push(match self.detach(id).await {
                Ok(()) => format!("detached allocation {id} from its CNI network"),
                Err(error) => format!("failed to detach allocation {id} from its CNI network: {}", one_line(&error)),
            });
        }
        lines
    }

    /// Detaches all allocations. Returns those for which that failed.
    pub async fn detach_all(&self) -> Vec<String> {
        let mut left = Vec::new();
        for id in self.attached_allocs() {
            left.extend(
                self.detach(id)
                    .await
                    .err()
                    .map(|error| format!("the CNI network of allocation {id} ({})", one_line(&error))),
            );
        }
        left
    }

    fn attached_allocs(&self) -> Vec<AllocId> {
        let entries = fs::read_dir(&self.records).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.strip_suffix(".json")?.parse().ok()).collect()
    }

    fn new_record(&self, alloc: &Allocation, netns: &Path, boot: String) -> Result<Record, CniError> {
        let group = alloc.task_group().and_then(|group| group.network.as_ref());
        let requested = group.and_then(|network| network.cni.as_ref()).ok_or(CniError::NoNetworkName)?;
        let directory = &self.directories.networks;
        let has_name = |text: &String| NetworkConfig::parse(text).is_ok_and(|network| network.name == requested.name);
        let found = files(directory).map(|(_, text)| text).find(has_name);
        let network = found
            .ok_or_else(|| CniError::NetworkNotFound { name: requested.name.clone(), directory: directory.clone() })?;
        let job_args = [
            ("IgnoreUnknown", "true"),
            ("NOMAD_REGION", &alloc.job.region),
            ("NOMAD_NAMESPACE", alloc.job.id.namespace()),
            ("NOMAD_JOB_ID", alloc.job.id.name()),
            ("NOMAD_GROUP_NAME", &alloc.group),
            ("NOMAD_ALLOC_ID", &alloc.id.to_string()),
        ];
        // Plugins may trust these arguments, so a job must not override them.
        let user_args = requested.args.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let user_args = user_args.filter(|(key, _)| !job_args.iter().any(|(known, _)| known == key));
        // Values that would be parsed as further arguments are left out.
        let args = job_args.into_iter().chain(user_args).filter(|(_, value)| !value.contains([';', '=']));
        let args: Vec<String> = args.map(|(key, value)| format!("{key}={value}")).collect();
        Ok(Record {
            boot,
            network,
            plugins: self.directories.plugins.clone(),
            netns: netns.to_owned(),
            cookie: bpf_loader::netns_cookie(netns).ok(),
            args: args.join(";"),
            capabilities: json!({ "portMappings": port_mappings(alloc) }),
            result: None,
        })
    }

    fn file(&self, id: AllocId) -> PathBuf {
        self.records.join(format!("{id}.json"))
    }

    fn read_record(&self, id: AllocId) -> Result<Option<Record>, CniError> {
        match fs::read(self.file(id)) {
            Ok(text) => Ok(Some(serde_json::from_slice(&text)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn write_record(&self, id: AllocId, record: &Record) -> Result<(), CniError> {
        fs::create_dir_all(&self.records)?;
        Ok(write_private(&self.file(id), &serde_json::to_vec(record)?)?)
    }
}

/// The allocation's ports on the node, for the plugin that maps them.
fn port_mappings(alloc: &Allocation) -> Vec<Value> {
    let of_port = |port: &model::AllocatedPort| {
        let address = port.address.map(|address| address.to_string()).unwrap_or_default();
        ["tcp", "udp"].map(|protocol| {
            json!({ "hostPort": port.host_port, "containerPort": port.to, "protocol": protocol, "hostIP": address })
        })
    };
    alloc.ports.iter().flat_map(of_port).collect()
}

impl Record {
    /// Chooses the highest of the file's `cniVersions` that all of its plugins support.
    async fn negotiate_version(&mut self, id: AllocId) -> Result<(), CniError> {
        let Some(mut common) = offered_versions(&self.network)? else { return Ok(()) };
        let network = NetworkConfig::parse(&self.network)?;
        for plugin in &network.plugins {
            let Some(highest) = common.first() else { break };
            let response = self.run("VERSION", id, plugin_type(plugin)?, &json!({ "cniVersion": highest })).await?;
            let supported = response["supportedVersions"].as_array();
            common.retain(|version| supported.into_iter().flatten().any(|other| other == version));
        }
        let none = || CniError::NoCommonVersion(network.name.clone());
        self.network = with_version(&self.network, common.first().ok_or_else(none)?)?;
        Ok(())
    }

    async fn add(&self, id: AllocId) -> Result<Value, CniError> {
        let network = NetworkConfig::parse(&self.network)?;
        let mut result = None;
        for plugin in &network.plugins {
            let input = network.input(plugin, &self.capabilities, result.as_ref());
            result = Some(self.run("ADD", id, plugin_type(plugin)?, &input).await?);
        }
        result.ok_or(CniConfigError::Incomplete.into())
    }

    /// Verifies that the namespace is the one that was attached. A failed `CHECK` is only logged: reattaching would
    /// take the address away from running tasks, and some releases of `portmap` always fail it.
    async fn check(&self, id: AllocId, netns: &Path, boot: &str) -> Result<CniResult, CniError> {
        // A legacy record has a line feed after the boot id.
        if self.boot.trim_end() != boot || self.cookie != bpf_loader::netns_cookie(netns).ok() {
            return Err(CniError::NetnsReplaced);
        }
        let result = self.result.as_ref().ok_or(CniError::Interrupted)?;
        let network = NetworkConfig::parse(&self.network)?;
        for plugin in network.plugins.iter().filter(|_| network.can_check()) {
            let input = network.input(plugin, &self.capabilities, Some(result));
            if let Err(error) = self.run("CHECK", id, plugin_type(plugin)?, &input).await {
                tracing::warn!(error = one_line(&error), "CNI CHECK failed; keeping the attachment");
            }
        }
        CniResult::read(result)
    }

    async fn delete(&self, id: AllocId) -> Result<(), CniError> {
        let network = NetworkConfig::parse(&self.network)?;
        let result = self.result.as_ref().filter(|_| network.passes_prev_result());
        for plugin in network.plugins.iter().rev() {
            self.run("DEL", id, plugin_type(plugin)?, &network.input(plugin, &self.capabilities, result)).await?;
        }
        Ok(())
    }

    /// Runs a plugin's program and returns its answer.
    async fn run(&self, command: &'static str, id: AllocId, plugin: &str, input: &Value) -> Result<Value, CniError> {
        let program = self.plugins.iter().map(|directory| directory.join(plugin)).find(|program| program.is_file());
        let program = program.ok_or_else(|| CniError::PluginNotFound(plugin.to_owned()))?;
        let paths = std::env::join_paths(&self.plugins)?;
        // The plugins find the programs that they need themselves as the agent does.
        let path = std::env::var_os("PATH").unwrap_or_else(|| "/usr/sbin:/usr/bin:/sbin:/bin".into());
        let mut process = Command::new(program);
        process.env_clear().env("PATH", path).env("CNI_PATH", paths).env("CNI_NETNS", &self.netns);
        process.env("CNI_COMMAND", command).env("CNI_CONTAINERID", id.to_string());
        process.env("CNI_IFNAME", INTERFACE).env("CNI_ARGS", &self.args);
        process.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
        let failed = |message: String| CniError::Plugin { plugin: plugin.to_owned(), command, message };
        let ran = timeout(PLUGIN_TIMEOUT, run_with_input(process, input.to_string())).await;
        let (is_success, output) = ran
            .map_err(|_| failed(format!("timed out after {}", human(PLUGIN_TIMEOUT))))?
            .map_err(|error| failed(error.to_string()))?;
        let response: Value = serde_json::from_slice(&output).unwrap_or_default();
        if is_success {
            return Ok(response);
        }
        let details = ["msg", "details"].map(|key| response[key].as_str().unwrap_or_default());
        let details = details.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join(": ");
        Err(failed(if details.is_empty() {
            "failed without an error message".to_owned()
        } else {
            details.replace('\n', " ")
        }))
    }
}

/// The process group of a program and of what it starts, such as an IPAM plugin. Dropping it kills them all: one
/// that stayed could still take an address after `DEL`.
pub(super) struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    pub(super) fn led_by(leader: &Child) -> Self {
        Self(leader.id().map(|id| Pid::from_raw(id.cast_signed())))
    }

    /// Disarms the guard. Once its leader has been waited for, another group may get its number.
    pub(super) fn release(mut self) {
        self.0 = None;
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(id) = self.0 {
            let _ = killpg(id, Signal::SIGKILL);
        }
    }
}

/// Returns whether the program succeeded, and what it printed. Dropping the future ends it with all that it started.
async fn run_with_input(mut process: Command, input: String) -> io::Result<(bool, Vec<u8>)> {
    let mut child = process.process_group(0).spawn()?;
    // Declared after the child, and so dropped before it: the number is the group's until then.
    let group = ProcessGroup::led_by(&child);
    if let Some(mut stdin) = child.stdin.take() {
        // A program that does not read its configuration may still say why.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
    let mut output = Vec::new();
    if let Some(stdout) = child.stdout.take() {
        stdout.take(OUTPUT_BYTES_MAX).read_to_end(&mut output).await?;
    }
    let status = child.wait().await?;
    group.release();
    Ok((status.success(), output))
}

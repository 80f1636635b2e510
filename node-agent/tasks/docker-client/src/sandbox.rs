//! A small container that represents an allocation's network namespace. Docker containers can only join
//! the namespaces of other containers, not ones that the agent created.
//!
//! The sandbox starts in a namespace of its own, enters the agent's (mounted as a file), drops all
//! privileges and then only waits. Containers that join it get the namespace of its process. The agent
//! keeps the namespace: when the engine restarts, a new sandbox enters the same one.

use crate::engine::Engine;
use crate::error::EngineError;
use crate::image::{Lock, record};
use crate::requests;
use crate::spec::{ContainerSpec, LABEL_ALLOC, LABEL_KIND, LABEL_NODE, Limits, Mount, MountKind, Network};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

const REPOSITORY: &str = "meshctl-sandbox";
/// The value of its label [`LABEL_KIND`].
pub(crate) const SANDBOX_KIND: &str = "sandbox";
const NETNS: &str = "/netns";
const READY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(2);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    pub name: String,
    pub node: String,
    pub alloc: String,
    /// The allocation's network namespace, as a file on the node.
    pub netns: PathBuf,
    /// Containers that join the sandbox share its host name.
    pub hostname: String,
}

/// The sandbox's container name. Names of task containers begin with `meshctl-` and cannot collide.
pub fn sandbox_name(alloc: &str) -> String {
    format!("meshctl.sandbox-{alloc}")
}

impl Engine {
    /// Ensures that a sandbox is in the allocation's namespace. Several tasks may call this concurrently.
    pub async fn ensure_sandbox(&self, sandbox: &SandboxSpec, images: &Path) -> Result<(), EngineError> {
        if self.is_sandbox_ready(sandbox).await? {
            return Ok(());
        }
        let _lock = Lock::wait(images, &sandbox.name).await?;
        if self.is_sandbox_ready(sandbox).await? {
            return Ok(());
        }
        let image = self.sandbox_image(images).await?;
        // An existing sandbox that is not in the namespace belongs to an earlier one and is replaced.
        let id = self.create(&container(sandbox, image, images)).await?;
        self.start(&id).await?;
        self.await_sandbox(sandbox).await
    }

    async fn await_sandbox(&self, sandbox: &SandboxSpec) -> Result<(), EngineError> {
        let deadline = Instant::now() + READY_TIMEOUT;
        while !self.is_sandbox_ready(sandbox).await? {
            let status = self.status(&sandbox.name).await?.unwrap_or_default();
            if !status.running || Instant::now() > deadline {
                let problem = match status.exit_code {
                    _ if status.running => "timed out waiting for it to enter the network namespace".to_owned(),
                    code => {
                        format!(
                            "it exited with code {code} before entering the network namespace; the engine must allow setns"
                        )
                    }
                };
                return Err(EngineError::Sandbox { problem });
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    async fn is_sandbox_ready(&self, sandbox: &SandboxSpec) -> Result<bool, EngineError> {
        let Some(status) = self.status(&sandbox.name).await?.filter(|status| status.running) else { return Ok(false) };
        let netns =
            fs::metadata(&sandbox.netns).map_err(EngineError::io("inspect the allocation's network namespace"))?;
        let own = fs::metadata(format!("/proc/{}/ns/net", status.pid));
        Ok(own.is_ok_and(|own| (own.dev(), own.ino()) == (netns.dev(), netns.ino())))
    }

    /// Removes the images of all sandboxes, unless another node on this machine uses them.
    pub async fn remove_sandbox_images(&self) -> Result<(), EngineError> {
        let images = requests::get(&self.socket, "list images", "/images/json").await?;
        let tags = images.as_array().into_iter().flatten().flat_map(|image| image["RepoTags"].as_array()).flatten();
        // Podman puts its own host before the name.
        let is_sandbox = |tag: &&str| tag.trim_start_matches("localhost/").split(':').next() == Some(REPOSITORY);
        for tag in tags.filter_map(|tag| tag.as_str()).filter(is_sandbox) {
            match self.remove_image(tag).await {
                Err(EngineError::Refused { status: 409, .. }) => {}
                removed => removed?,
            }
        }
        Ok(())
    }

    /// An image that contains only the running program; see [`library_mounts`] for one that is not static.
    async fn sandbox_image(&self, images: &Path) -> Result<String, EngineError> {
        let program = Path::new("/proc/self/exe");
        let tag = tag_of(program)?;
        let name = format!("{REPOSITORY}:{tag}");
        let _lock = Lock::wait(images, REPOSITORY).await?;
        if self.image(&name).await?.is_none() {
            self.import_program(program, REPOSITORY, &tag).await?;
        }
        // The image is created locally and never pulled. Recording it makes sure that those of other builds
        // are removed eventually.
        record(images, &name).map_err(EngineError::io("record the sandbox's image"))?;
        Ok(name)
    }
}

/// A tag that changes with every build of the program.
fn tag_of(program: &Path) -> Result<String, EngineError> {
    let meta = fs::metadata(program).map_err(EngineError::io("inspect the program"))?;
    let modified = meta.modified().ok().and_then(|then| then.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
    Ok(format!("{:x}-{:x}", meta.len(), modified.as_nanos()))
}

/// The node's loader and shared libraries, which a dynamically linked build needs to start in the sandbox.
fn library_mounts() -> Vec<Mount> {
    if cfg!(target_feature = "crt-static") {
        return Vec::new();
    }
    let mount = |directory: &str| {
        let kind = MountKind::Bind { source: fs::canonicalize(directory).ok()?, propagation: None };
        Some(Mount { kind, target: directory.to_owned(), read_only: true })
    };
    ["/lib", "/lib64", "/usr/lib", "/usr/lib64"].into_iter().filter_map(mount).collect()
}

fn container(sandbox: &SandboxSpec, image: String, images: &Path) -> ContainerSpec {
    let labels = [(LABEL_NODE, &sandbox.node), (LABEL_ALLOC, &sandbox.alloc)];
    let mut labels: BTreeMap<_, _> = labels.map(|(key, value)| (key.to_owned(), value.clone())).into();
    labels.insert(LABEL_KIND.to_owned(), SANDBOX_KIND.to_owned());
    let netns = MountKind::Bind { source: sandbox.netns.clone(), propagation: None };
    ContainerSpec {
        name: sandbox.name.clone(),
        image,
        images: images.to_owned(),
        entrypoint: vec!["/meshctl".to_owned()],
        command: vec!["task-init".to_owned(), "hold".to_owned()],
        user: Some("0:0".to_owned()),
        hostname: Some(sandbox.hostname.clone()),
        labels,
        network: Network::None,
        mounts: [Mount { kind: netns, target: NETNS.to_owned(), read_only: true }]
            .into_iter()
            .chain(library_mounts())
            .collect(),
        // Needed only for `setns`, and dropped right after.
        capabilities: vec!["SYS_ADMIN".to_owned()],
        readonly_rootfs: true,
        limits: Limits { cpu_shares: 2, pids_max: 16, ..Limits::default() },
        ..ContainerSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_tasks_container_has_a_sandboxs_name() {
        assert!(!sandbox_name("1").starts_with("meshctl-"));
    }
}

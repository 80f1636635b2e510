//! Task drivers: how a task is turned into processes, and how these outlive the agent that started
//! them.
//!
//! ```text
//! agent ── Driver::prepare ──> TaskSpec ── Launcher::start ──> TaskHandle
//!                                 |                               ^
//!                           control directory                     | unix socket, length-prefixed, versioned
//!                                 v                               v
//!                    `meshctl supervise <control>`  one per task, own session and cgroup, survives the agent
//!                                 |  pipes -> rotated log files; exit status on disk before it is reported
//!                                 v
//!                    `meshctl task-init`  exec: pid 1 of the task's namespaces; raw_exec: becomes the task
//! ```
//!
//! A container of the built-in runtime is an isolated task like those of `exec`, with an image as its root.
//!
//! A restarted agent finds its tasks with [`TaskHandle::adopt`]. If a supervisor has died, the owner of
//! the handle kills what is left in the task's cgroup and reports the task as lost.

#![deny(clippy::print_stderr, reason = "eprintln! panics when the disk is full; use complain!")]

mod driver;
pub mod init;
mod privileges;
pub mod protocol;
pub mod supervisor;
mod task;
mod users;

pub use docker_client::{CredentialsError, EngineError, RegistryCredentials};
pub use driver::builtin::{BuiltIn, BuiltInOptions, NAMED_VOLUMES_DIR};
pub use driver::docker::{Docker, DockerOptions, clear_engine};
pub use driver::env::{EnvInputs, task_env};
pub use driver::java::Java;
pub use driver::qemu::Qemu;
pub use driver::resources::core_list;
pub use driver::{
    Driver, Exec, FetchError, Fetched, IsLive, Launch, PrepareError, RawExec, RawExecWithoutCgroup, missing_for_exec,
};
pub use init::landlock_version;
pub use privileges::{may_chown, may_mount};
pub use protocol::{ExecOverrides, ExecRequest};
pub use task::cluster_dns::{ATTACHED_FILE, ClusterDns, query_source};
pub use task::exec::{ExecInput, ExecOutput, ExecReceiver, ExecSender, ExecStreams};
pub use task::handle::{HandleError, Launcher, StartError, TaskHandle};
pub use task::image::{ContainerNetwork, ImageRoot, NetworkKind, SCRATCH_DIR};
pub use task::image_volumes::{ImageData, ImageVolumes};
pub use task::network_view::NetworkView;
pub use task::session::{Process, Session};
pub use task::spec::{
    ContainerTask, CpuQuota, Directories, Isolation, Limits, LogLimits, RootSpec, Sharing, SpecError, TaskSpec,
    VolumeBind, parse_signal,
};
pub use task::state::{ContainerRef, ExitStatus, Phase, ProcessOutcome, State, now_ns};
pub use task::writer_lock::{WriterBarrier, WriterLock};
pub use users::{Identity, UserError, resolve as resolve_user, switch_to as switch_to_user};

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

/// Runs `supervise <control dir>` or `task-init <stage>` if the process was started for that.
///
/// Call this first in `main`, before any thread or runtime exists, because namespaces are entered per
/// thread.
pub fn hidden_main(args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let args: Vec<OsString> = args.into_iter().skip(1).collect();
    match (args.first()?.to_str()?, args.get(1)) {
        ("supervise", Some(dir)) => Some(supervisor::main(Path::new(dir))),
        ("task-init", stage) => {
            let stage = stage.and_then(|stage| stage.to_str()).unwrap_or_default();
            Some(init::main(stage, args.get(2).map(Path::new)))
        }
        _ => None,
    }
}

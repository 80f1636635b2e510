//! The reduced mode, in which the node has no data path: when it is needed, and what its user is told.

use super::{Options, hints, print_status};
use crate::bpffs;
use agent::AgentConfig;
use agent::preflight::{self, DataPathError, PreflightError};
use anyhow::{Result, bail};
use std::io;

/// Why this process cannot run a full node.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    #[error("this user is not root")]
    NotRoot,
    #[error("root lacks capabilities here, such as {0}")]
    Capability(&'static str),
    #[error("the kernel refuses to load eBPF programs ({0})")]
    BpfRefused(io::Error),
    #[error("the kernel lacks {}", .0.join(", "))]
    KernelFeatures(Vec<&'static str>),
    /// The machine's mounts or namespaces are not as the node needs them.
    #[error("{0}")]
    Machine(String),
}

/// The task features that work without the data path.
#[derive(Clone, Copy)]
struct TaskSupport {
    has_exec: bool,
    has_limits: bool,
}

/// `None` if this process can run a full node. Fails if it cannot, and a flag needs one.
pub fn detect(options: &Options) -> Result<Option<Cause>> {
    let cause = data_path_obstacle(options);
    match (cause, &options.uplink) {
        (Some(cause), Some(_)) => bail!(
            "-uplink needs the eBPF data path, but {cause}; leave the flag out, or {}",
            cause.remedy(&command_line())
        ),
        (Some(cause), None) => Ok(Some(cause)),
        // With a container engine, such a node is still of use to somebody who has asked for its data path.
        (None, Some(_)) => Ok(None),
        (None, None) => Ok(preflight::missing_for_exec().map(Cause::Machine)),
    }
}

/// Runs the checks of the agent's mode `auto`. Unlike that mode, `dev` does not yield to another node's data path.
fn data_path_obstacle(options: &Options) -> Option<Cause> {
    // This comes first, so that nothing is mounted for a process that cannot use it.
    if let Err(error) = preflight::check_privileges() {
        return Cause::of(error);
    }
    match bpffs::mount_for(&options.pin_root) {
        Ok(true) => print_status(&format!("mounted the BPF file system at {}", bpffs::MOUNT_POINT)),
        Ok(false) => {}
        Err(error) => {
            return Some(Cause::Machine(format!("the BPF file system cannot be mounted ({})", error.root_cause())));
        }
    }
    let mut config = AgentConfig::for_address([127, 0, 0, 1].into());
    config.data_path.pin_root = options.pin_root.clone();
    Cause::of(preflight::check_data_path_support(&config).err()?)
}

/// Prints what is off, and how to get it.
pub fn print_notice(cause: &Cause) {
    let support = TaskSupport {
        has_exec: preflight::missing_for_exec().is_none(),
        has_limits: preflight::missing_for_limits().is_none(),
    };
    for line in notice(cause, support, &command_line()) {
        print_status(&line);
    }
}

fn notice(cause: &Cause, support: TaskSupport, command_line: &str) -> [String; 2] {
    let mut off = vec!["virtual addresses", "kernel ports", "bridge networks", "service mesh", "built-in containers"];
    if !support.has_exec {
        off.push("exec driver");
    }
    if !support.has_limits {
        off.push("resource limits");
    }
    [
        format!("reduced mode, because {cause}; off: {}", off.join(", ")),
        format!("to get these, {}", cause.remedy(command_line)),
    ]
}

/// This process's command, for the user to paste.
fn command_line() -> String {
    let arguments = std::env::args_os().skip(1).map(|argument| hints::shell_word(&argument.to_string_lossy()));
    std::iter::once(hints::executable_path()).chain(arguments).collect::<Vec<_>>().join(" ")
}

impl Cause {
    /// `None` for a mistake in the flags, which the agent reports when it starts.
    fn of(error: PreflightError) -> Option<Self> {
        match error {
            PreflightError::NotRoot => Some(Self::NotRoot),
            PreflightError::Datapath(DataPathError::Capability(name)) => Some(Self::Capability(name)),
            PreflightError::Datapath(DataPathError::BpfRefused(error)) => Some(Self::BpfRefused(error)),
            PreflightError::Datapath(DataPathError::KernelFeatures(names)) => Some(Self::KernelFeatures(names)),
            PreflightError::NoCgroup2 => Some(Self::Machine("no cgroup2 hierarchy is mounted".to_owned())),
            _ => None,
        }
    }

    fn remedy(&self, command_line: &str) -> String {
        match self {
            Self::NotRoot => format!("run `sudo {command_line}` (in a container, only if that is privileged)"),
            Self::Capability(_) => {
                "run it as root with all capabilities: on the host, or in a container with `--privileged`".to_owned()
            }
            Self::BpfRefused(_) => {
                "run it where bpf(2) is allowed: outside of user namespaces, seccomp profiles and sandboxes".to_owned()
            }
            Self::KernelFeatures(_) => "boot Linux 6.1 or newer".to_owned(),
            Self::Machine(_) => {
                "follow the advice of `meshctl doctor`, or start the container with `--privileged`".to_owned()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_user_who_is_not_root_is_sent_to_sudo() {
        let nothing = TaskSupport { has_exec: false, has_limits: false };
        let [what, how] = notice(&Cause::NotRoot, nothing, "/bin/meshctl dev");
        assert!(what.contains("not root") && what.ends_with("exec driver, resource limits"), "{what}");
        assert!(how.contains("`sudo /bin/meshctl dev`"), "{how}");

        let [what, how] = notice(&Cause::Capability("CAP_BPF"), nothing, "/bin/meshctl dev");
        assert!(what.contains("CAP_BPF") && !how.contains("sudo"), "{what}\n{how}");
    }

    #[test]
    fn what_works_without_ebpf_is_not_listed_as_off() {
        let everything = TaskSupport { has_exec: true, has_limits: true };
        let [what, _] = notice(&Cause::KernelFeatures(vec!["sk_lookup programs"]), everything, "meshctl dev");
        assert!(what.contains("the kernel lacks sk_lookup programs"), "{what}");
        assert!(!what.contains("exec") && !what.contains("limits"), "{what}");
    }

    #[test]
    fn a_wrong_pin_root_is_an_error_and_no_reason_for_the_reduced_mode() {
        assert!(Cause::of(PreflightError::NoBpffs("/tmp/pins".into())).is_none());
    }
}

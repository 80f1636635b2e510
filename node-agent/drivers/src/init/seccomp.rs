//! Seccomp filter for exec tasks, whatever their user. It blocks system calls that administer the machine,
//! access other processes or kernel memory, or are so new that they are more likely to have
//! vulnerabilities. Similar to Docker's default profile.
//!
//! ```text
//! known to this build, not listed          allowed
//! listed                                   EPERM, unless the task has the capability that permits the call
//! clone3, and calls newer than this build  ENOSYS, so that C libraries fall back to older calls
//! calls of another architecture            the process is killed
//! ```
//!
//! The kernel caches which calls are always allowed in a bitmap (since 5.11), so the filter costs next to
//! nothing.

use caps::{Capability, CapsHashSet};
use nix::libc;
use ordered::CollectMap;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, TargetArch,
};
use std::collections::BTreeMap;

#[derive(Debug, thiserror::Error)]
pub enum SeccompError {
    #[error("failed to build the seccomp filter for this architecture")]
    Filter(#[from] BackendError),
    #[error("failed to install the seccomp filter (the kernel needs CONFIG_SECCOMP_FILTER)")]
    Apply(#[from] seccompiler::Error),
}

/// The newest system call that this list covers (Linux 6.12): `mseal`.
const NEWEST: i64 = 462;
/// Newer numbers up to this one are treated as unknown system calls.
const NEWER: i64 = NEWEST + 128;

const NEW_NAMESPACES: u64 = 0x7e02_0080;
const AF_VSOCK: u64 = 40;
/// These ioctls insert input into a terminal that others read from.
const TIOCSTI: u64 = 0x5412;
const TIOCLINUX: u64 = 0x541c;

/// Refused system calls, with the capability that permits them anyway.
const DENIED: &[(i64, Option<Capability>)] = &[
    (libc::SYS_acct, Some(Capability::CAP_SYS_PACCT)),
    (libc::SYS_add_key, None),
    (libc::SYS_bpf, Some(Capability::CAP_BPF)),
    (libc::SYS_clock_adjtime, Some(Capability::CAP_SYS_TIME)),
    (libc::SYS_clock_settime, Some(Capability::CAP_SYS_TIME)),
    (libc::SYS_delete_module, Some(Capability::CAP_SYS_MODULE)),
    (libc::SYS_fanotify_init, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_finit_module, Some(Capability::CAP_SYS_MODULE)),
    (libc::SYS_fsconfig, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_fsmount, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_fsopen, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_fspick, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_init_module, Some(Capability::CAP_SYS_MODULE)),
    (libc::SYS_io_uring_enter, None),
    (libc::SYS_io_uring_register, None),
    (libc::SYS_io_uring_setup, None),
    (libc::SYS_kcmp, Some(Capability::CAP_SYS_PTRACE)),
    (libc::SYS_kexec_file_load, Some(Capability::CAP_SYS_BOOT)),
    (libc::SYS_kexec_load, Some(Capability::CAP_SYS_BOOT)),
    (libc::SYS_keyctl, None),
    (libc::SYS_lookup_dcookie, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_mbind, Some(Capability::CAP_SYS_NICE)),
    (libc::SYS_migrate_pages, Some(Capability::CAP_SYS_NICE)),
    (libc::SYS_mount, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_mount_setattr, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_move_mount, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_move_pages, Some(Capability::CAP_SYS_NICE)),
    (libc::SYS_nfsservctl, None),
    (libc::SYS_open_by_handle_at, Some(Capability::CAP_DAC_READ_SEARCH)),
    (libc::SYS_open_tree, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_perf_event_open, Some(Capability::CAP_PERFMON)),
    (libc::SYS_pidfd_getfd, Some(Capability::CAP_SYS_PTRACE)),
    (libc::SYS_pivot_root, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_process_vm_readv, Some(Capability::CAP_SYS_PTRACE)),
    (libc::SYS_process_vm_writev, Some(Capability::CAP_SYS_PTRACE)),
    (libc::SYS_ptrace, Some(Capability::CAP_SYS_PTRACE)),
    (libc::SYS_quotactl, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_quotactl_fd, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_reboot, Some(Capability::CAP_SYS_BOOT)),
    (libc::SYS_request_key, None),
    (libc::SYS_set_mempolicy, Some(Capability::CAP_SYS_NICE)),
    (libc::SYS_setns, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_settimeofday, Some(Capability::CAP_SYS_TIME)),
    (libc::SYS_swapoff, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_swapon, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_syslog, Some(Capability::CAP_SYSLOG)),
    (libc::SYS_umount2, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_unshare, Some(Capability::CAP_SYS_ADMIN)),
    (libc::SYS_userfaultfd, None),
    (libc::SYS_vhangup, Some(Capability::CAP_SYS_TTY_CONFIG)),
];

/// Refused system calls that only x86-64 has.
#[cfg(target_arch = "x86_64")]
const DENIED_ARCH: &[(i64, Option<Capability>)] = &[
    (libc::SYS__sysctl, None),
    (libc::SYS_ioperm, Some(Capability::CAP_SYS_RAWIO)),
    (libc::SYS_iopl, Some(Capability::CAP_SYS_RAWIO)),
    (libc::SYS_modify_ldt, None),
    (libc::SYS_sysfs, None),
    (libc::SYS_uselib, None),
    (libc::SYS_ustat, None),
];
#[cfg(not(target_arch = "x86_64"))]
const DENIED_ARCH: &[(i64, Option<Capability>)] = &[];

/// Applies the filters to the calling process and its children, irrevocably. Requires `no_new_privs`.
pub fn apply(kept: &CapsHashSet) -> Result<(), SeccompError> {
    for program in [enosys_filter()?, allow_filter(kept)?] {
        seccompiler::apply_filter(&program)?;
    }
    Ok(())
}

/// Filter for system calls that appear not to exist. It is separate, because one filter can return only
/// one error number.
fn enosys_filter() -> Result<BpfProgram, SeccompError> {
    let numbers = std::iter::once(libc::SYS_clone3).chain(NEWEST + 1..=NEWER);
    let rules = numbers.map(|number| (number, Vec::new())).collect_map();
    let errno = SeccompAction::Errno(libc::ENOSYS.cast_unsigned());
    Ok(SeccompFilter::new(rules, SeccompAction::Allow, errno, arch()?)?.try_into()?)
}

fn allow_filter(kept: &CapsHashSet) -> Result<BpfProgram, SeccompError> {
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = (0..=NEWER).map(|number| (number, Vec::new())).collect_map();
    for (number, capability) in DENIED.iter().chain(DENIED_ARCH) {
        if !capability.is_some_and(|capability| kept.contains(&capability)) {
            rules.remove(number);
        }
    }
    use SeccompCmpOp::{MaskedEq, Ne};
    let when = |conditions: Vec<SeccompCondition>| SeccompRule::new(conditions).map(|rule| vec![rule]);
    if !kept.contains(&Capability::CAP_SYS_ADMIN) {
        let plain = SeccompCondition::new(0, SeccompCmpArgLen::Qword, MaskedEq(NEW_NAMESPACES), 0)?;
        rules.insert(libc::SYS_clone, when(vec![plain])?);
    }
    let family = SeccompCondition::new(0, SeccompCmpArgLen::Dword, Ne, AF_VSOCK)?;
    rules.insert(libc::SYS_socket, when(vec![family])?);
    let typing = [TIOCSTI, TIOCLINUX].map(|request| SeccompCondition::new(1, SeccompCmpArgLen::Dword, Ne, request));
    rules.insert(libc::SYS_ioctl, when(typing.into_iter().collect::<Result<_, _>>()?)?);
    let errno = SeccompAction::Errno(libc::EPERM.cast_unsigned());
    Ok(SeccompFilter::new(rules, errno, SeccompAction::Allow, arch()?)?.try_into()?)
}

fn arch() -> Result<TargetArch, BackendError> {
    std::env::consts::ARCH.try_into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_fit_into_the_kernel() {
        for kept in [CapsHashSet::new(), [Capability::CAP_SYS_ADMIN].into()] {
            let lengths = [enosys_filter().expect("makes").len(), allow_filter(&kept).expect("makes").len()];
            assert!(lengths.iter().all(|length| (1..=4096).contains(length)), "{lengths:?}");
        }
    }

    #[test]
    fn capability_allows_its_system_calls() {
        let plain = allow_filter(&CapsHashSet::new()).expect("makes").len();
        assert!(allow_filter(&[Capability::CAP_SYS_PTRACE].into()).expect("makes").len() > plain);
    }
}

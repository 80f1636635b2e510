//! The system calls that tasks may make. For containers, this has the effect of Docker's default profile.
//!
//! The lists have the names of all supported architectures, separated by spaces.

use caps::{Capability, CapsHashSet};
use nix::libc::{AF_ALG, AF_VSOCK, ENOSYS};
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    Exec,
    Container,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Allow,
    /// With this error number.
    Refuse(i32),
    /// Arguments are counted from 0.
    AllowOnly {
        argument: u32,
        values: &'static [u32],
    },
    AllowExcept {
        argument: u32,
        values: &'static [u32],
    },
    /// Unless the first argument has one of these bits.
    AllowWithoutFlags(u32),
}

const FILES: &str = "\
    access chdir chmod chown chown32 close close_range copy_file_range creat dup dup2 dup3 faccessat faccessat2 \
    fadvise64 fadvise64_64 fallocate fchdir fchmod fchmodat fchmodat2 fchown fchown32 fchownat fcntl fcntl64 fdatasync \
    flock fstat fstat64 fstatat64 fstatfs fstatfs64 fsync ftruncate ftruncate64 futimesat getcwd getdents getdents64 \
    lchown lchown32 link linkat _llseek lseek lstat lstat64 mkdir mkdirat mknod mknodat name_to_handle_at newfstatat \
    open openat openat2 pipe pipe2 pread64 preadv preadv2 pwrite64 pwritev pwritev2 read readahead readlink readlinkat \
    readv rename renameat renameat2 rmdir sendfile sendfile64 splice stat stat64 statfs statfs64 statx symlink symlinkat \
    sync sync_file_range sync_file_range2 syncfs tee truncate truncate64 umask unlink unlinkat utime utimensat \
    utimensat_time64 utimes vmsplice write writev cachestat listmount statmount \
    fgetxattr flistxattr fremovexattr fsetxattr getxattr lgetxattr listxattr llistxattr lremovexattr lsetxattr \
    removexattr setxattr";
const EVENTS: &str = "\
    epoll_create epoll_create1 epoll_ctl epoll_pwait epoll_pwait2 epoll_wait eventfd eventfd2 fanotify_mark \
    inotify_add_watch inotify_init inotify_init1 inotify_rm_watch io_cancel io_destroy io_getevents io_pgetevents \
    io_pgetevents_time64 io_setup io_submit _newselect poll ppoll ppoll_time64 pselect6 pselect6_time64 select";
const MEMORY: &str = "\
    brk madvise map_shadow_stack membarrier memfd_create memfd_secret mincore mlock mlock2 mlockall mmap mmap2 mprotect \
    mremap mseal msync munlock munlockall munmap pkey_alloc pkey_free pkey_mprotect process_mrelease remap_file_pages";
const PROCESSES: &str = "\
    arch_prctl execve execveat exit exit_group fork getcpu getpgid getpgrp getpid getppid getpriority getrlimit \
    getrusage getsid get_thread_area gettid ioprio_get ioprio_set pidfd_open prctl prlimit64 restart_syscall rseq \
    sched_getaffinity sched_getattr sched_getparam sched_get_priority_max sched_get_priority_min sched_getscheduler \
    sched_rr_get_interval sched_rr_get_interval_time64 sched_setaffinity sched_setattr sched_setparam \
    sched_setscheduler sched_yield setpgid setpriority setrlimit setsid set_thread_area set_tid_address ugetrlimit \
    vfork wait4 waitid waitpid getrandom sysinfo uname";
const CREDENTIALS: &str = "\
    capget capset getegid getegid32 geteuid geteuid32 getgid getgid32 getgroups getgroups32 getresgid getresgid32 \
    getresuid getresuid32 getuid getuid32 setfsgid setfsgid32 setfsuid setfsuid32 setgid setgid32 setgroups setgroups32 \
    setregid setregid32 setresgid setresgid32 setresuid setresuid32 setreuid setreuid32 setuid setuid32 \
    landlock_add_rule landlock_create_ruleset landlock_restrict_self seccomp";
const SIGNALS: &str = "\
    kill pause pidfd_send_signal rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend \
    rt_sigtimedwait rt_sigtimedwait_time64 rt_tgsigqueueinfo sigaltstack signalfd signalfd4 sigprocmask sigreturn \
    tgkill tkill";
/// Adjusting a clock takes a capability, which the kernel checks.
const TIME: &str = "\
    adjtimex alarm clock_adjtime clock_adjtime64 clock_getres clock_getres_time64 clock_gettime clock_gettime64 \
    clock_nanosleep clock_nanosleep_time64 getitimer gettimeofday nanosleep setitimer time times timer_create \
    timer_delete timer_getoverrun timer_gettime timer_gettime64 timer_settime timer_settime64 timerfd_create \
    timerfd_gettime timerfd_gettime64 timerfd_settime timerfd_settime64";
const IPC: &str = "\
    futex futex_requeue futex_time64 futex_wait futex_waitv futex_wake get_robust_list set_robust_list ipc \
    mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedreceive_time64 mq_timedsend mq_timedsend_time64 mq_unlink \
    msgctl msgget msgrcv msgsnd semctl semget semop semtimedop semtimedop_time64 shmat shmctl shmdt shmget";
const SOCKETS: &str = "\
    accept accept4 bind connect getpeername getsockname getsockopt listen recv recvfrom recvmmsg recvmmsg_time64 \
    recvmsg send sendmmsg sendmsg sendto setsockopt shutdown socketpair";

/// The kernel lets a process trace only those of its own user, and the pid namespace hides all others.
const ONLY_FOR_CONTAINERS: &str = "ptrace process_vm_readv process_vm_writev modify_ldt";
/// These affect only the task itself. Docker's profile refuses them, or ties them to a capability.
const ONLY_FOR_EXEC: &str = "\
    chroot get_mempolicy lsm_get_self_attr lsm_list_modules lsm_set_self_attr personality process_madvise \
    setdomainname sethostname set_mempolicy_home_node";

const BY_CAPABILITY: [(Capability, &str); 14] = [
    (Capability::CAP_BPF, "bpf"),
    (Capability::CAP_DAC_READ_SEARCH, "open_by_handle_at"),
    (Capability::CAP_PERFMON, "perf_event_open"),
    (
        Capability::CAP_SYS_ADMIN,
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie lsm_get_self_attr \
         lsm_list_modules lsm_set_self_attr mount mount_setattr move_mount open_tree perf_event_open pivot_root quotactl \
         quotactl_fd setdomainname sethostname setns syslog umount umount2 unshare",
    ),
    (Capability::CAP_SYS_BOOT, "kexec_file_load kexec_load reboot"),
    (Capability::CAP_SYS_CHROOT, "chroot"),
    (Capability::CAP_SYS_MODULE, "delete_module finit_module init_module"),
    (Capability::CAP_SYS_NICE, "get_mempolicy mbind migrate_pages move_pages set_mempolicy set_mempolicy_home_node"),
    (Capability::CAP_SYS_PACCT, "acct"),
    (Capability::CAP_SYS_PTRACE, "kcmp pidfd_getfd process_madvise process_vm_readv process_vm_writev ptrace"),
    (Capability::CAP_SYS_RAWIO, "ioperm iopl"),
    (Capability::CAP_SYS_TIME, "clock_settime clock_settime64 settimeofday stime"),
    (Capability::CAP_SYS_TTY_CONFIG, "vhangup"),
    (Capability::CAP_SYSLOG, "syslog"),
];
/// Only tasks that were given `CAP_SYS_ADMIN` under the driver `exec` have these.
const SWAP: &str = "swapoff swapon";

/// The flags of `clone` that create namespaces.
const NEW_NAMESPACES: u32 = 0x7e02_0080;
/// `TIOCSTI` and `TIOCLINUX` insert input into a terminal that others read from.
const TYPING_IOCTLS: [u32; 2] = [0x5412, 0x541c];
/// Linux and 32-bit Linux, each also with an old version number, and the query.
const PERSONALITIES: [u32; 5] = [0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];
/// `SYS_SOCKET`. A filter cannot see the address family that a 32-bit program passes to it.
const CREATE_SOCKET: u32 = 1;

const RESTRICTED: [(&str, Verdict); 6] = [
    ("clone", Verdict::AllowWithoutFlags(NEW_NAMESPACES)),
    // Its flags are in memory, where a filter cannot see them.
    ("clone3", Verdict::Refuse(ENOSYS)),
    ("ioctl", Verdict::AllowExcept { argument: 1, values: &TYPING_IOCTLS }),
    ("personality", Verdict::AllowOnly { argument: 0, values: &PERSONALITIES }),
    // The first lets any user change the cached pages of a file (CVE-2026-31431). The second has no namespaces.
    ("socket", Verdict::AllowExcept { argument: 0, values: &[AF_ALG as u32, AF_VSOCK as u32] }),
    ("socketcall", Verdict::AllowExcept { argument: 0, values: &[CREATE_SOCKET] }),
];

/// By name, for a task with these capabilities. Calls that are left out are refused.
pub(super) fn verdicts(profile: Profile, kept: &CapsHashSet) -> BTreeMap<&'static str, Verdict> {
    let mut allowed = vec![FILES, EVENTS, MEMORY, PROCESSES, CREDENTIALS, SIGNALS, TIME, IPC, SOCKETS];
    allowed.extend(BY_CAPABILITY.iter().filter(|(capability, _)| kept.contains(capability)).map(|(_, names)| names));
    match profile {
        Profile::Container => allowed.push(ONLY_FOR_CONTAINERS),
        Profile::Exec if kept.contains(&Capability::CAP_SYS_ADMIN) => allowed.extend([ONLY_FOR_EXEC, SWAP]),
        Profile::Exec => allowed.push(ONLY_FOR_EXEC),
    }

    let mut verdicts = BTreeMap::from(RESTRICTED);
    verdicts.extend(allowed.into_iter().flat_map(str::split_whitespace).map(|name| (name, Verdict::Allow)));
    verdicts
}

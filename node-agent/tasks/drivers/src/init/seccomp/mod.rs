//! The seccomp filter of `exec` tasks and containers. It allows the system calls that [`calls`] lists, and no others.
//!
//! ```text
//! listed                                   allowed; some only with a capability or with harmless arguments
//! known to this build, not listed          EPERM
//! clone3, and calls newer than this build  ENOSYS, so that C libraries fall back to older calls
//! calls of another architecture            the process is killed; containers may also run the processor's 32-bit programs
//! ```
//!
//! The kernel caches which calls are always allowed in a bitmap (since 5.11), so the filter costs next to nothing.

mod calls;

pub use calls::Profile;
use calls::Verdict;
use caps::CapsHashSet;
use nix::libc::{
    BPF_ABS, BPF_JA, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_JSET, BPF_K, BPF_LD, BPF_RET, BPF_W, ENOSYS, EPERM,
    SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO, SECCOMP_RET_KILL_PROCESS, c_long, sock_filter,
};
use std::io;
use std::ops::RangeInclusive;

/// The newest system call that the list covers (Linux 6.12): `mseal`. New calls have one number on all architectures.
const NEWEST: u32 = 462;

// Offsets in `struct seccomp_data`. The lower half of an argument comes first.
const NUMBER_AT: u32 = 0;
const ARCHITECTURE_AT: u32 = 4;
const ARGUMENTS_AT: u32 = 16;

struct Architecture {
    /// `AUDIT_ARCH_*` in linux/audit.h.
    id: u32,
    name_of: fn(c_long) -> Option<&'static str>,
    /// Calls beyond the common numbers that every program needs.
    private_calls: Option<RangeInclusive<u32>>,
}

/// The processor's own architecture, and that of its 32-bit programs.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURES: [Architecture; 2] = [
    Architecture { id: 0xc000_003e, name_of: syscall_numbers::x86_64::sys_call_name, private_calls: None },
    Architecture { id: 0x4000_0003, name_of: syscall_numbers::x86::sys_call_name, private_calls: None },
];
#[cfg(target_arch = "aarch64")]
const ARCHITECTURES: [Architecture; 2] = [
    Architecture { id: 0xc000_00b7, name_of: syscall_numbers::aarch64::sys_call_name, private_calls: None },
    // From `breakpoint` to `get_tls`.
    Architecture {
        id: 0x4000_0028,
        name_of: syscall_numbers::arm::sys_call_name,
        private_calls: Some(0xf0001..=0xf0006),
    },
];

/// Applies the filter to the calling process and its children, irrevocably. `kept` are the task's capabilities. The
/// caller needs `no_new_privs` or `CAP_SYS_ADMIN`.
pub fn apply(profile: Profile, kept: &CapsHashSet) -> io::Result<()> {
    syscalls::isolation::install_seccomp_filter(&program(profile, kept))
}

fn program(profile: Profile, kept: &CapsHashSet) -> Vec<sock_filter> {
    let verdicts = calls::verdicts(profile, kept);
    let architectures = if profile == Profile::Container { &ARCHITECTURES[..] } else { &ARCHITECTURES[..1] };
    let mut program = vec![load(ARCHITECTURE_AT)];
    for architecture in architectures {
        let verdict_of = |number: u32| {
            let listed = (architecture.name_of)(number.into()).and_then(|name| verdicts.get(name));
            listed.copied().unwrap_or(Verdict::Refuse(EPERM))
        };
        let checks = check_numbers(architecture, verdict_of);
        program.push(jump(BPF_JEQ, architecture.id, 1, 0));
        program.push(statement(BPF_JMP | BPF_JA, checks.len() as u32));
        program.extend(checks);
    }
    program.push(statement(BPF_RET | BPF_K, SECCOMP_RET_KILL_PROCESS));
    program
}

/// Makes one comparison for each run of numbers that share their verdict.
fn check_numbers(architecture: &Architecture, verdict_of: impl Fn(u32) -> Verdict) -> Vec<sock_filter> {
    let is_last_of_run = |number: &u32| *number == NEWEST || verdict_of(*number) != verdict_of(number + 1);
    let mut runs: Vec<(u32, Verdict)> =
        (0..=NEWEST).filter(is_last_of_run).map(|last| (last, verdict_of(last))).collect();
    if let Some(private) = &architecture.private_calls {
        runs.extend([(private.start() - 1, Verdict::Refuse(ENOSYS)), (*private.end(), Verdict::Allow)]);
    }

    let mut checks = vec![load(NUMBER_AT)];
    for (last, verdict) in runs {
        let decision = decide(verdict);
        checks.push(jump(BPF_JGT, last, decision.len() as u8, 0));
        checks.extend(decision);
    }
    checks.push(refuse(ENOSYS));
    checks
}

/// Every path through these instructions returns.
fn decide(verdict: Verdict) -> Vec<sock_filter> {
    let allow = statement(BPF_RET | BPF_K, SECCOMP_RET_ALLOW);
    let compare = |argument: u32, values: &[u32], if_equal: sock_filter, otherwise: sock_filter| {
        let tests = values.iter().flat_map(|value| [jump(BPF_JEQ, *value, 0, 1), if_equal]);
        [load(ARGUMENTS_AT + 8 * argument)].into_iter().chain(tests).chain([otherwise]).collect()
    };
    match verdict {
        Verdict::Allow => vec![allow],
        Verdict::Refuse(errno) => vec![refuse(errno)],
        Verdict::AllowOnly { argument, values } => compare(argument, values, allow, refuse(EPERM)),
        Verdict::AllowExcept { argument, values } => compare(argument, values, refuse(EPERM), allow),
        Verdict::AllowWithoutFlags(flags) => {
            vec![load(ARGUMENTS_AT), jump(BPF_JSET, flags, 0, 1), refuse(EPERM), allow]
        }
    }
}

fn load(offset: u32) -> sock_filter {
    statement(BPF_LD | BPF_W | BPF_ABS, offset)
}

fn refuse(errno: i32) -> sock_filter {
    statement(BPF_RET | BPF_K, SECCOMP_RET_ERRNO | errno.cast_unsigned())
}

/// Compares the loaded word with `value`, and skips so many instructions.
fn jump(comparison: u32, value: u32, skip_if_true: u8, skip_if_false: u8) -> sock_filter {
    sock_filter { jt: skip_if_true, jf: skip_if_false, ..statement(BPF_JMP | comparison | BPF_K, value) }
}

fn statement(code: u32, k: u32) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k }
}

#[cfg(test)]
mod tests {
    use super::*;
    use caps::Capability;
    use nix::libc::{AF_ALG, AF_INET, AF_VSOCK, CLONE_NEWUSER, CLONE_VM};

    const ALLOWED: u32 = SECCOMP_RET_ALLOW;
    const DENIED: u32 = SECCOMP_RET_ERRNO | EPERM as u32;
    const MISSING: u32 = SECCOMP_RET_ERRNO | ENOSYS as u32;

    /// Runs the program as the kernel does.
    fn run(program: &[sock_filter], architecture: u32, number: u32, argument: i32) -> u32 {
        let mut at = 0;
        let mut word = 0;
        loop {
            let sock_filter { code, jt, jf, k } = program[at];
            let branch = |is_true| usize::from(if is_true { jt } else { jf });
            at += 1;
            match u32::from(code) {
                BPF_RET => return k,
                code if code == BPF_LD | BPF_ABS => {
                    word = [number, architecture].get(k as usize / 4).copied().unwrap_or(argument as u32)
                }
                code if code == BPF_JMP | BPF_JA => at += k as usize,
                code if code == BPF_JMP | BPF_JEQ => at += branch(word == k),
                code if code == BPF_JMP | BPF_JGT => at += branch(word > k),
                _ => at += branch(word & k != 0),
            }
        }
    }

    fn call(profile: Profile, kept: &[Capability], architecture: usize, name: &str, argument: i32) -> u32 {
        let Architecture { id, name_of, .. } = &ARCHITECTURES[architecture];
        let number = (0..=NEWEST).find(|number| name_of((*number).into()) == Some(name)).unwrap();
        run(&program(profile, &kept.iter().copied().collect()), *id, number, argument)
    }

    #[test]
    fn both_profiles_refuse_what_administers_the_machine_or_is_new() {
        for profile in [Profile::Exec, Profile::Container] {
            for (name, argument, expected) in [
                ("read", 0, ALLOWED),
                ("mseal", 0, ALLOWED),
                ("socket", AF_INET, ALLOWED),
                ("socket", AF_ALG, DENIED),
                ("socket", AF_VSOCK, DENIED),
                ("clone", CLONE_VM, ALLOWED),
                ("clone", CLONE_VM | CLONE_NEWUSER, DENIED),
                ("clone3", 0, MISSING),
                ("mount", 0, DENIED),
                ("io_uring_setup", 0, DENIED),
            ] {
                assert_eq!(call(profile, &[], 0, name, argument), expected, "{name}({argument})");
            }
            assert_eq!(call(profile, &[Capability::CAP_SYS_ADMIN], 0, "mount", 0), ALLOWED);
            let program = program(profile, &caps::all());
            assert!(program.len() < 4096);
            // The second is `read` of the ABI x32.
            for number in [NEWEST + 1, 0x4000_0000] {
                assert_eq!(run(&program, ARCHITECTURES[0].id, number, 0), MISSING);
            }
        }
    }

    #[test]
    fn only_containers_may_trace_and_run_32_bit_programs() {
        assert_eq!([Profile::Exec, Profile::Container].map(|it| call(it, &[], 0, "ptrace", 0)), [DENIED, ALLOWED]);
        assert_eq!(call(Profile::Exec, &[], 1, "mmap2", 0), SECCOMP_RET_KILL_PROCESS);
        assert_eq!(call(Profile::Container, &[], 1, "mmap2", 0), ALLOWED);
        assert_eq!(call(Profile::Container, &[], 1, "socket", AF_ALG), DENIED);
    }

    #[test]
    fn every_listed_name_is_a_system_call() {
        use syscall_numbers::{aarch64, arm, x86, x86_64};
        let tables = [x86_64::sys_call_name, x86::sys_call_name, aarch64::sys_call_name, arm::sys_call_name];
        let known: Vec<&str> = tables.iter().flat_map(|name_of| (0..=NEWEST.into()).filter_map(name_of)).collect();
        let listed = [Profile::Exec, Profile::Container].map(|profile| calls::verdicts(profile, &caps::all()));
        let unknown: Vec<_> = listed.iter().flat_map(|it| it.keys()).filter(|name| !known.contains(name)).collect();
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}

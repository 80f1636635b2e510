//! Restricts the devices of a version 2 cgroup, for which the kernel requires a BPF program.

use std::{fs::File, io, path::Path};

/// A device file by its numbers; `minor` of `None` stands for all minor numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceRule {
    pub block: bool,
    pub major: u32,
    pub minor: Option<u32>,
}

/// Which device files the processes may create. They can open only the allowed ones in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mknod {
    Nothing,
    Allowed,
    Any,
}

// From linux/bpf.h and linux/bpf_common.h.
const PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const ATTACH_CGROUP_DEVICE: u32 = 6;
const LOAD_WORD: u8 = 0x61;
const SET: u8 = 0xb7;
const COPY: u8 = 0xbf;
const AND: u8 = 0x57;
const SHIFT_RIGHT: u8 = 0x77;
const SKIP_IF_EQUAL: u8 = 0x15;
const SKIP_UNLESS_EQUAL: u8 = 0x55;
const EXIT: u8 = 0x95;
/// Access flag in the upper half of a word whose lower half is the device type.
const MKNOD: i32 = 1;
const BLOCK: i32 = 1;
const CHARACTER: i32 = 2;

/// Restricts the cgroup to these devices. Applies to current and
/// future processes, until the cgroup is removed.
pub fn allow_devices(cgroup: &Path, allowed: &[DeviceRule], mknod: Mknod) -> io::Result<()> {
    let program = syscalls::load_program(PROG_TYPE_CGROUP_DEVICE, &program(allowed, mknod))?;
    syscalls::attach_to_cgroup(File::open(cgroup)?, program, ATTACH_CGROUP_DEVICE)
}

/// Generates the program, which returns 1 for allowed accesses. Its context (register 1) consists of
/// three words: access and type, major and minor number.
fn program(allowed: &[DeviceRule], mknod: Mknod) -> Vec<u64> {
    let [verdict, context, kind, major, minor, access] = [0, 1, 2, 3, 4, 5];
    let mut code = vec![
        instruction(LOAD_WORD, kind, context, 0, 0),
        instruction(LOAD_WORD, major, context, 4, 0),
        instruction(LOAD_WORD, minor, context, 8, 0),
        instruction(COPY, access, kind, 0, 0),
        instruction(SHIFT_RIGHT, access, 0, 0, 16),
        instruction(AND, access, 0, 0, MKNOD),
        instruction(AND, kind, 0, 0, 0xffff),
        instruction(SET, verdict, 0, 0, 0),
    ];
    if mknod != Mknod::Allowed {
        code.extend([
            instruction(SKIP_IF_EQUAL, access, 0, 2, 0),
            instruction(SET, verdict, 0, 0, (mknod == Mknod::Any).into()),
            instruction(EXIT, 0, 0, 0, 0),
        ]);
    }
    for rule in allowed {
        let wanted = if rule.block { BLOCK } else { CHARACTER };
        let mut tests = vec![(kind, wanted), (major, rule.major.cast_signed())];
        tests.extend(rule.minor.map(|number| (minor, number.cast_signed())));
        // Skips the remaining tests and the two instructions that return.
        let past = (1..=tests.len() as i16).rev().map(|left| left + 1);
        code.extend(
            tests
                .iter()
                .zip(past)
                .map(|((register, value), past)| instruction(SKIP_UNLESS_EQUAL, *register, 0, past, *value)),
        );
        code.extend([instruction(SET, verdict, 0, 0, 1), instruction(EXIT, 0, 0, 0, 0)]);
    }
    code.push(instruction(EXIT, 0, 0, 0, 0));
    code
}

/// Encodes an instruction like `struct bpf_insn`.
fn instruction(code: u8, to: u8, from: u8, offset: i16, value: i32) -> u64 {
    let [low, high] = offset.to_ne_bytes();
    let [a, b, c, d] = value.to_ne_bytes();
    u64::from_ne_bytes([code, from << 4 | to, low, high, a, b, c, d])
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, path::PathBuf, process::Command};

    fn cgroup2() -> PathBuf {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let found = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"));
        found.and_then(|line| line.split(' ').nth(1)).expect("a cgroup2 hierarchy").into()
    }

    #[test]
    #[ignore = "needs ebpf"]
    fn only_listed_devices_can_be_opened_and_none_made() {
        let cgroup = cgroup2().join(format!("meshctl-devices-{}", std::process::id()));
        fs::create_dir(&cgroup).unwrap();
        let character = |major, minor| DeviceRule { block: false, major, minor };
        let allowed = allow_devices(&cgroup, &[character(5, None), character(1, Some(3))], Mknod::Nothing);
        let script = format!(
            "echo 0 > {}/cgroup.procs; n=/tmp/meshctl-device-$$; echo x > /dev/null && echo null; \
             head -c 1 /dev/zero > /dev/null && echo zero; head -c 1 /dev/urandom > /dev/null && echo random; \
             mknod $n c 1 3 && echo made; rm -f $n",
            cgroup.display()
        );
        let output = Command::new("sh").args(["-c", &script]).output().unwrap();
        fs::remove_dir(&cgroup).unwrap();
        allowed.unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stdout), "null\n", "{output:?}");
    }
}

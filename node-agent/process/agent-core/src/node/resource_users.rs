//! Finds out who uses most of a resource that the machine is short of. Everything here blocks, some of it for seconds.

use super::disk_usage;
use drivers::Process;
use model::{AllocId, PressureKind, ResourceUser};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

const CPU_WINDOW: Duration = Duration::from_secs(1);
const DISK_SCAN_TIMEOUT: Duration = Duration::from_secs(5);
/// Allocations are blamed for a full disk only if together they have at least this fraction of what is in use.
const DISK_SHARE_DIVISOR: u64 = 5;

type Amounts = BTreeMap<ResourceUser, u64>;

/// `previous` stays the answer while it uses at least half as much as the largest user, so that two of equal size do
/// not take turns.
pub(super) fn largest(kind: PressureKind, allocs_dir: &Path, previous: Option<&ResourceUser>) -> Option<ResourceUser> {
    let amounts = match kind {
        PressureKind::Disk | PressureKind::Inodes => by_directory(kind, allocs_dir)?,
        PressureKind::Memory => by_process(|process| process.rss_bytes),
        PressureKind::Pids => by_process(|process| thread_count(process.pid)),
        PressureKind::Cpu => {
            let millis = |process: &Process| (process.cpu_user + process.cpu_system).as_millis() as u64;
            let before: BTreeMap<i32, u64> = Process::all().iter().map(|one| (one.pid, millis(one))).collect();
            std::thread::sleep(CPU_WINDOW);
            by_process(|process| millis(process).saturating_sub(before.get(&process.pid).copied().unwrap_or(0)))
        }
    };
    choose(&amounts, previous).cloned()
}

fn choose<'a>(amounts: &'a Amounts, previous: Option<&ResourceUser>) -> Option<&'a ResourceUser> {
    let (top, most) = amounts.iter().max_by_key(|(_, amount)| **amount)?;
    let kept = previous.and_then(|user| amounts.get_key_value(user)).filter(|(_, amount)| **amount >= most / 2);
    Some(kept.map_or(top, |(user, _)| user))
}

fn by_process(amount_of: impl Fn(&Process) -> u64) -> Amounts {
    let mut amounts = Amounts::new();
    for process in Process::all() {
        let amount = amount_of(&process);
        if amount > 0
            && let Some(user) = owner(process.pid)
        {
            *amounts.entry(user).or_default() += amount;
        }
    }
    amounts
}

/// The directory has a link for each thread, and two more.
fn thread_count(pid: i32) -> u64 {
    fs::metadata(format!("/proc/{pid}/task")).map_or(0, |directory| directory.nlink().saturating_sub(2))
}

/// `None` if the process has ended.
fn owner(pid: i32) -> Option<ResourceUser> {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
    let alloc = alloc_of_cgroups(&read("cgroup")?).or_else(|| alloc_of_mounts(&read("mountinfo")?));
    alloc.map(ResourceUser::Alloc).or_else(|| Some(ResourceUser::Process(read("comm")?.trim_end().to_owned())))
}

/// A task's cgroup is `meshctl/NODE/ALLOCATION.TASK`.
fn alloc_of_cgroups(cgroups: &str) -> Option<AllocId> {
    let mut paths = cgroups.lines().filter_map(|line| line.split_once("/meshctl/"));
    paths.find_map(|(_, path)| path.split(['/', '.']).nth(1)?.parse().ok())
}

/// An engine names a container's cgroup by its own ID, but the container has the allocation's directory at `/alloc`.
fn alloc_of_mounts(mountinfo: &str) -> Option<AllocId> {
    mountinfo.lines().find_map(|line| match line.split(' ').skip(3).take(2).collect::<Vec<_>>()[..] {
        [source, "/alloc"] => source.rsplit('/').find_map(|part| part.parse().ok()),
        _ => None,
    })
}

/// `None` if the scan has run out of time before it found enough.
fn by_directory(kind: PressureKind, allocs_dir: &Path) -> Option<Amounts> {
    let deadline = Instant::now() + DISK_SCAN_TIMEOUT;
    let stats = nix::sys::statvfs::statvfs(allocs_dir).ok()?;
    let in_use = match kind {
        PressureKind::Inodes => stats.files().saturating_sub(stats.files_free()),
        _ => stats.blocks().saturating_sub(stats.blocks_free()).saturating_mul(stats.fragment_size()),
    };
    let mut amounts = Amounts::new();
    for entry in fs::read_dir(allocs_dir).ok()?.flatten() {
        let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        let used = disk_usage::measure(&entry.path(), &[], Some(deadline));
        amounts.insert(ResourceUser::Alloc(id), if kind == PressureKind::Inodes { used.inodes } else { used.bytes });
    }
    if amounts.values().sum::<u64>() >= in_use / DISK_SHARE_DIVISOR {
        return Some(amounts);
    }
    (Instant::now() < deadline).then(|| Amounts::from([(ResourceUser::OtherFiles, in_use)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "11111111-2222-4333-8444-555555555555";

    #[test]
    fn a_process_belongs_to_the_allocation_of_its_cgroup_or_of_its_container() {
        let id = ID.parse().ok();
        assert_eq!(alloc_of_cgroups(&format!("2:blkio:/\n0::/meshctl/0a0b0c0d/{ID}.web\n")), id);
        assert_eq!(alloc_of_cgroups("0::/meshctl/0a0b0c0d/supervisors\n"), None);
        assert_eq!(alloc_of_mounts(&format!("9 1 8:1 /var/lib/meshctl/alloc/{ID}/alloc /alloc rw - ext4 a rw")), id);
        assert_eq!(alloc_of_mounts(&format!("9 1 0:5 / /var/lib/meshctl/alloc/{ID}/web/secrets rw - tmpfs")), None);
    }

    #[test]
    fn users_of_similar_size_do_not_take_turns() {
        let [java, nginx] = ["java", "nginx"].map(|name| ResourceUser::Process(name.to_owned()));
        let amounts = |of_java| Amounts::from([(java.clone(), of_java), (nginx.clone(), 100)]);
        assert_eq!(choose(&amounts(90), None), Some(&nginx));
        assert_eq!(choose(&amounts(90), Some(&java)), Some(&java));
        assert_eq!(choose(&amounts(40), Some(&java)), Some(&nginx));
    }

    #[test]
    fn a_small_allocation_is_not_blamed_for_the_disk() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(ID)).unwrap();
        fs::write(dir.path().join(ID).join("log"), "a line").unwrap();
        fs::write(dir.path().join("other"), vec![1; 1 << 20]).unwrap();
        assert_eq!(largest(PressureKind::Disk, dir.path(), None), Some(ResourceUser::OtherFiles));
    }
}

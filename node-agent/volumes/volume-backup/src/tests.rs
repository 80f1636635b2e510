pub(crate) mod generated;

use crate::*;
use rand::{Rng, SeedableRng};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use tempfile::TempDir;

const REPOSITORY: &str = "data/one";

struct Setup {
    dir: TempDir,
    volume: PathBuf,
    repositories: Repositories,
}

impl Setup {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir(&volume).unwrap();
        fs::create_dir(dir.path().join("store")).unwrap();
        fs::write(dir.path().join("password"), "\u{feff}secret\r\n").unwrap();
        let location = Location::Directory(dir.path().join("store"));
        let repositories = Repositories::new(&location, &dir.path().join("password")).unwrap();
        Self { dir, volume, repositories }
    }

    fn begin(&self) -> Backup {
        Backup::begin(&self.repositories, REPOSITORY, &self.volume, 0, Arc::default()).unwrap()
    }

    fn restore(&self, snapshot: &Snapshot) -> Result<PathBuf> {
        let into = self.dir.path().join(&snapshot.id);
        fs::create_dir(&into).unwrap();
        self.repositories.restore(REPOSITORY, &snapshot.id, &into, &AtomicU64::default()).map(|()| into)
    }

    fn restic(&self, args: &[&str]) {
        let mut restic = Command::new("restic");
        restic.current_dir(self.dir.path()).args(["--no-cache", "-p", "password", "-r", "store/data/one"]).args(args);
        let output = restic.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

fn pass_and_commit(backup: &mut Backup, tag: &str) -> Snapshot {
    backup.pass().unwrap();
    backup.commit("n1", tag, "").unwrap()
}

fn pause_and_commit(backup: &mut Backup) -> Snapshot {
    Backup::pause(std::slice::from_mut(backup), &crate::Writers::default(), Duration::from_secs(600)).unwrap();
    backup.commit("n1", "paused", "").unwrap()
}

/// GNU tar is the judge of equality: it records contents, links, modes, owners, times and extended attributes.
fn archive(dir: &Path) -> String {
    let options = ["--sort=name", "--xattrs", "--format=posix", "--pax-option=delete=atime,delete=ctime"];
    let output = Command::new("tar").args(options).arg("-cC").arg(dir).arg(".").output().unwrap();
    String::from_utf8_lossy(&output.stdout).replace('\0', "")
}

#[test]
#[ignore = "needs restic"]
fn meshctl_and_restic_restore_every_attribute() {
    let setup = Setup::new();
    let path = |name: &str| setup.volume.join(name);
    fs::create_dir_all(path("base/empty")).unwrap();
    fs::write(path("base/table"), "rows").unwrap();
    fs::write(setup.volume.join(OsStr::from_bytes(b"odd \"\\\n\xff")), "").unwrap();
    fs::hard_link(path("base/table"), path("second name")).unwrap();
    symlink("/etc/shadow", path("link")).unwrap();
    assert!(Command::new("mkfifo").arg(path("fifo")).status().unwrap().success());
    rustix::fs::setxattr(path("base/table"), "user.checksum", b"\0\xff", rustix::fs::XattrFlags::empty()).unwrap();
    fs::set_permissions(path("base/table"), PermissionsExt::from_mode(0o4750)).unwrap();
    fs::set_permissions(&setup.volume, PermissionsExt::from_mode(0o1770)).unwrap();
    let sparse = File::create(path("sparse")).unwrap();
    sparse.write_all_at(b"middle", 1 << 20).unwrap();
    sparse.set_len(2 << 20).unwrap();

    // The pause reads what the first pass has missed, and only its result is listed.
    let mut backup = setup.begin();
    assert!(backup.prepare_pause(setup.dir.path()).unwrap().is_none());
    fs::write(path("base/table"), "ROWS").unwrap();
    let snapshot = pause_and_commit(&mut backup);
    assert_eq!(setup.repositories.list("data").unwrap(), std::slice::from_ref(&snapshot));

    let restored = setup.restore(&snapshot).unwrap();
    assert_eq!(archive(&restored), archive(&setup.volume));
    assert!(restored.join("sparse").metadata().unwrap().blocks() <= 16);

    setup.restic(&["check", "--read-data"]);
    setup.restic(&["restore", "latest", "--target", "by-restic"]);
    // restic leaves the times of symbolic links as they are.
    let by_restic = setup.dir.path().join("by-restic/volume");
    for root in [&by_restic, &setup.volume] {
        assert!(Command::new("touch").args(["-hd", "@1"]).arg(root.join("link")).status().unwrap().success());
    }
    assert_eq!(archive(&by_restic), archive(&setup.volume));
}

#[test]
fn files_that_trade_places_are_read_again() {
    let setup = Setup::new();
    let path = |name: &str| setup.volume.join(name);
    fs::create_dir(path("a")).unwrap();
    fs::create_dir(path("b")).unwrap();
    // Files that are written within one tick of the kernel's clock have the same times.
    let times = |name| path(name).metadata().map(|found| (found.ctime(), found.ctime_nsec())).unwrap();
    loop {
        fs::remove_file(path("a/file")).and(fs::remove_file(path("b/file"))).ok();
        fs::write(path("a/file"), "a").unwrap();
        fs::write(path("b/file"), "b").unwrap();
        if times("a/file") == times("b/file") {
            break;
        }
    }
    std::thread::sleep(Duration::from_millis(2100));

    let mut backup = setup.begin();
    backup.prepare_pause(setup.dir.path()).unwrap();
    for (from, to) in [("a", "c"), ("b", "a"), ("c", "b")] {
        fs::rename(path(from), path(to)).unwrap();
    }
    let restored = setup.restore(&pause_and_commit(&mut backup)).unwrap();
    assert_eq!(fs::read_to_string(restored.join("a/file")).unwrap(), "b");
}

#[test]
fn old_backups_go_but_never_the_newest_consistent_one() {
    let setup = Setup::new();
    let mut backup = setup.begin();
    let mut made = Vec::new();
    for (number, tag) in ["paused", "paused", "none", "none", "none"].into_iter().enumerate() {
        fs::write(setup.volume.join("file"), number.to_string()).unwrap();
        made.push(pass_and_commit(&mut backup, tag));
    }
    backup.remove_old(&Retention { last: 2, inferior_tag: "none".to_owned(), ..Retention::default() }).unwrap();
    assert_eq!(setup.repositories.list("data").unwrap(), [1, 3, 4].map(|number| made[number].clone()));
    assert_eq!(fs::read_to_string(setup.restore(&made[1]).unwrap().join("file")).unwrap(), "1");
}

#[test]
fn backups_of_an_emptied_volume_do_not_expire_the_last_one_with_data() {
    let setup = Setup::new();
    let mut backup = setup.begin();
    fs::write(setup.volume.join("file"), "rows").unwrap();
    let with_data = pass_and_commit(&mut backup, "paused");
    fs::remove_file(setup.volume.join("file")).unwrap();
    pass_and_commit(&mut backup, "paused");
    let newest = pass_and_commit(&mut backup, "paused");
    backup.remove_old(&Retention { last: 1, inferior_tag: "none".to_owned(), ..Retention::default() }).unwrap();
    assert_eq!(setup.repositories.list("data").unwrap(), [with_data, newest]);
}

#[test]
#[ignore = "needs python"]
fn a_program_that_writes_through_memory_disturbs_a_backup() {
    const WRITER: &str = "
import mmap, sys
file = open(sys.argv[1], 'r+b')
memory = mmap.mmap(file.fileno(), 0)
while sys.stdin.readline():
    memory[0] ^= 1
    print(flush=True)";
    let setup = Setup::new();
    let file = setup.volume.join("with space");
    fs::write(&file, "rows").unwrap();
    let mut python = Command::new("/usr/bin/python3");
    let mut writer =
        python.args(["-c", WRITER]).arg(&file).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut write = || {
        writer.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
        writer.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    };

    // Only the first write changes the file's times.
    let mut backup = [setup.begin()];
    write();
    backup[0].pass().unwrap();
    write();
    assert!(!Backup::are_unchanged(&backup).unwrap());
    let others = crate::Writers { cgroups: Vec::new(), are_all: true };
    assert!(!Backup::pause(&mut backup, &others, Duration::from_secs(600)).unwrap().is_unchanged);

    writer.wait().unwrap();
    assert!(Backup::pause(&mut backup, &others, Duration::from_secs(600)).unwrap().is_unchanged);
}

#[test]
fn a_store_that_fails_gives_an_error_and_no_backup() {
    let setup = Setup::new();
    fs::write(setup.volume.join("file"), "rows").unwrap();
    let mut backup = setup.begin();
    let snapshot = pass_and_commit(&mut backup, "none");

    let packs = setup.dir.path().join("store/data/one/data");
    fs::remove_dir_all(&packs).unwrap();
    fs::write(&packs, "").unwrap();
    fs::write(setup.volume.join("file"), "more rows").unwrap();
    assert!(matches!(backup.pass(), Err(BackupError::Store { operation: "write", .. })));
    assert!(backup.commit("n1", "none", "").is_err());
    assert!(matches!(setup.restore(&snapshot), Err(BackupError::Broken(_))));
    let problem = "data is missing or damaged".to_owned();
    assert_eq!(setup.repositories.list("data").unwrap(), [Snapshot { problem, ..snapshot }]);

    fs::write(setup.dir.path().join("password"), "other").unwrap();
    let location = Location::Directory(setup.dir.path().join("store"));
    let listed = Repositories::new(&location, &setup.dir.path().join("password")).unwrap().list("data");
    assert!(matches!(listed, Err(BackupError::WrongPassword(_))));

    // Nor does it begin the repository of another volume.
    setup.repositories.open_or_create("namespaces/default/first/1").unwrap();
    let mistyped = Repositories::new(&location, &setup.dir.path().join("password")).unwrap();
    assert!(matches!(mistyped.open_or_create("static/second/2"), Err(BackupError::WrongPassword(_))));
    setup.repositories.open_or_create("static/second/2").unwrap();
}

#[test]
fn a_stale_copy_makes_no_backup_and_a_lost_config_is_not_replaced() {
    let setup = Setup::new();
    let mut backup = setup.begin();
    pass_and_commit(&mut backup, "none");
    backup.pass().unwrap();
    setup.repositories.claim(REPOSITORY, 7).unwrap();
    assert!(matches!(backup.commit("n1", "none", ""), Err(BackupError::StaleCopy)));

    fs::remove_file(setup.dir.path().join("store/data/one/config")).unwrap();
    let begun = Backup::begin(&setup.repositories, REPOSITORY, &setup.volume, 7, Arc::default());
    assert!(matches!(begun, Err(BackupError::NoConfig(_))));
    assert!(setup.repositories.list("data").unwrap()[0].problem.contains("config"));
}

#[test]
fn a_backup_that_a_restore_finds_damaged_is_listed_as_broken_until_it_is_repaired() {
    let setup = Setup::new();
    let mut content = vec![0; 50_000];
    rand_chacha::ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut content);
    fs::write(setup.volume.join("file"), content).unwrap();
    let snapshot = pass_and_commit(&mut setup.begin(), "none");
    let is_broken = || !setup.repositories.list("data").unwrap()[0].problem.is_empty();

    let packs = setup.dir.path().join("store/data/one/data");
    let largest = volume_files::Walk::new(&packs).unwrap().map(|entry| entry.unwrap()).max_by_key(|entry| entry.size);
    let pack = packs.join(largest.unwrap().path);
    let intact = fs::read(&pack).unwrap();
    let mut damaged = intact.clone();
    damaged[1000] ^= 1;
    fs::write(&pack, damaged).unwrap();
    assert!(!is_broken());
    assert!(matches!(setup.restore(&snapshot), Err(BackupError::Broken(_))));
    assert!(is_broken());

    fs::write(&pack, intact).unwrap();
    setup.repositories.verify(REPOSITORY, &Selection::Percent(100), &AtomicU64::default()).unwrap();
    assert!(!is_broken());
}

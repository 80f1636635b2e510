use crate::*;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::fs::{FileType, Mode, XattrFlags};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::Duration;
use tempfile::TempDir;

struct Transfer {
    sender: Sender<UnixStream>,
    receiver: JoinHandle<Result<(), TransferError>>,
}

impl Transfer {
    fn start(from: &Path, to: &Path) -> Self {
        let (near, far) = UnixStream::pair().unwrap();
        let to = to.to_owned();
        Self { sender: Sender::new(near, from), receiver: thread::spawn(move || receive(far, &to, || Ok(()))) }
    }

    /// Returns the bytes of content that were sent.
    fn pass(&mut self) -> u64 {
        let mut sent = 0;
        self.sender.pass(&mut |bytes| sent += bytes).unwrap();
        sent
    }

    fn finish(self) -> u64 {
        let mut sent = 0;
        let finished = self.sender.finish(&mut |bytes| sent += bytes);
        self.receiver.join().unwrap().unwrap();
        finished.unwrap();
        sent
    }
}

fn dirs() -> (TempDir, TempDir) {
    (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap())
}

/// GNU tar is the judge of equality: it records contents, links, modes, owners, times and extended attributes.
fn archive(dir: &Path) -> Vec<u8> {
    let options = ["--sort=name", "--xattrs", "--format=posix", "--pax-option=delete=atime,delete=ctime"];
    let output = Command::new("tar").args(options).arg("-cC").arg(dir).arg(".").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Changes one of a few names in any way. Many attempts fail, as for a name whose directory does not exist.
fn change_something(root: &Path, random: &mut ChaCha8Rng) -> std::io::Result<()> {
    let mut any_path = || {
        let names: [&[u8]; 4] = [b"a", b"b", b"a b\n", b"\xff"];
        let depth = random.random_range(1..=2);
        (0..depth).fold(root.to_owned(), |path, _| path.join(OsStr::from_bytes(names[random.random_range(0..4)])))
    };
    let path = any_path();
    let other = any_path();
    let is_file = path.symlink_metadata().is_ok_and(|found| found.is_file());
    match random.random_range(0..12) {
        0 => fs::create_dir(path),
        1 => fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)),
        2 => fs::rename(path, other),
        3 => fs::hard_link(path, other),
        4 => symlink("/nonexistent/outside", path),
        5 => Ok(rustix::fs::mknodat(rustix::fs::CWD, path, FileType::Fifo, Mode::RWXU, 0)?),
        6 if is_file => fs::set_permissions(path, PermissionsExt::from_mode(0o600 | random.random_range(0..0o10000))),
        7 if is_file => Ok(rustix::fs::setxattr(path, "user.test", &[random.random()], XattrFlags::empty())?),
        8 if is_file => Ok(rustix::fs::removexattr(path, "user.test")?),
        9 if is_file => File::options().write(true).open(path)?.set_len(random.random_range(0..600_000)),
        _ => {
            let file = File::options().write(true).create_new(!is_file).open(path)?;
            let data = vec![random.random_range(0..3); random.random_range(0..100_000)];
            file.write_all_at(&data, random.random_range(0..500_000))
        }
    }
}

#[test]
fn the_copy_is_equal_whatever_changes_between_passes() {
    let mut runs: Vec<_> = (0..40).map(|seed| (seed, dirs(), ChaCha8Rng::seed_from_u64(seed))).collect();
    for (_, (from, _), random) in &mut runs {
        (0..150).for_each(|_| drop(change_something(from.path(), random)));
    }
    // Only files that are older than this are skipped in later passes.
    thread::sleep(Duration::from_millis(2100));
    for (seed, (from, to), random) in &mut runs {
        let mut transfer = Transfer::start(from.path(), to.path());
        for _ in 0..2 {
            transfer.pass();
            (0..25).for_each(|_| drop(change_something(from.path(), random)));
        }
        transfer.finish();
        assert!(archive(from.path()) == archive(to.path()), "seed {seed}");
    }
}

#[test]
fn only_changed_blocks_are_sent_again_even_if_the_time_is_put_back() {
    let (from, to) = dirs();
    let file = File::create(from.path().join("table")).unwrap();
    file.write_all_at(&vec![1; 4 << 20], 0).unwrap();
    let mut transfer = Transfer::start(from.path(), to.path());
    assert_eq!(transfer.pass(), 4 << 20);
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"row", 3 << 20).unwrap();
    file.set_modified(modified).unwrap();
    assert_eq!(transfer.finish(), 64 << 10);
    assert!(archive(from.path()) == archive(to.path()));
}

#[test]
fn holes_stay_holes_and_written_zeroes_stay_allocated() {
    let (from, to) = dirs();
    let sparse = File::create(from.path().join("sparse")).unwrap();
    sparse.write_all_at(b"middle", 100 << 30).unwrap();
    sparse.set_len(200 << 30).unwrap();
    fs::write(from.path().join("log"), vec![0; 1 << 20]).unwrap();
    Transfer::start(from.path(), to.path()).finish();
    let copy = File::open(to.path().join("sparse")).unwrap();
    let mut middle = [0; 6];
    copy.read_exact_at(&mut middle, 100 << 30).unwrap();
    assert_eq!(&middle, b"middle");
    assert!(copy.metadata().unwrap().blocks() <= 16);
    assert!(to.path().join("log").metadata().unwrap().blocks() >= 2048);
}

#[test]
fn a_write_during_the_last_pass_fails_the_transfer() {
    let (from, to) = dirs();
    fs::write(from.path().join("a"), "first").unwrap();
    fs::write(from.path().join("b"), "second").unwrap();
    thread::sleep(Duration::from_millis(20));
    let transfer = Transfer::start(from.path(), to.path());
    let finished = transfer.sender.finish(&mut |_| fs::write(from.path().join("a"), "later").unwrap());
    assert!(matches!(finished, Err(TransferError::TreeDiffers)), "{finished:?}");
    assert!(transfer.receiver.join().unwrap().is_err());
}

#[test]
fn a_directory_that_becomes_a_link_during_a_walk_is_not_followed() {
    let (volume, outside) = dirs();
    fs::write(outside.path().join("secret"), "x").unwrap();
    fs::create_dir(volume.path().join("dir")).unwrap();
    let mut walk = Walk::new(volume.path()).unwrap();
    walk.next().unwrap().unwrap();
    fs::remove_dir(volume.path().join("dir")).unwrap();
    symlink(outside.path(), volume.path().join("dir")).unwrap();
    let rest: Vec<Entry> = walk.map(Result::unwrap).collect();
    assert!(matches!(&rest[..], [Entry { kind: Kind::Symlink { .. }, .. }]), "{rest:?}");
    assert!(rest[0].open().is_err());
}

#[test]
fn the_writer_refuses_entries_that_lead_out_of_its_directory() {
    let (volume, outside) = dirs();
    fs::write(outside.path().join("secret"), "x").unwrap();
    let attributes = Walk::new(volume.path()).unwrap().next().unwrap().unwrap().attributes;
    let mut writer = TreeWriter::new(volume.path(), attributes.clone()).unwrap();
    let link = Kind::Symlink { target: outside.path().as_os_str().as_bytes().to_vec() };
    writer.add(1, "a".as_ref(), &link, attributes.clone()).unwrap();
    for (depth, name) in [(1, "a/new"), (1, ".."), (2, "new"), (1, "a"), (0, "z")] {
        assert!(writer.add(depth, name.as_ref(), &Kind::File, attributes.clone()).is_err(), "{depth} {name}");
    }
    assert!(writer.add_link(1, "b".as_ref(), Path::new("a/secret")).is_err());
    assert!(writer.add_link(1, "c".as_ref(), &outside.path().join("secret")).is_err());
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
}

#[test]
fn a_disk_is_full_before_its_last_byte_or_without_inodes() {
    let disk = |total_bytes, free_bytes| DiskSpace { total_bytes, free_bytes, ..DiskSpace::default() };
    assert!(disk(1 << 40, 16 << 20).is_full());
    assert!(!disk(1 << 40, 1 << 30).is_full());
    assert!(!disk(20 << 20, 16 << 20).is_full());
    assert!(DiskSpace { free_inodes: Some(0), ..disk(1 << 40, 1 << 30) }.is_full());
}

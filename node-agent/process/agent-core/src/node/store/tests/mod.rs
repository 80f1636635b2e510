//! Tests of the state file on real file systems.

mod power_loss;

use super::*;
use crate::fixtures::allocation;

fn report(id: AllocId) -> AllocUpdate {
    AllocUpdate {
        alloc_id: id,
        client_description: "running".to_owned(),
        address: Some([10, 64, 0, 2].into()),
        ..fixtures::alloc_update()
    }
}

#[test]
fn the_file_is_made_private_when_opened() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let mode = || path.metadata().unwrap().permissions().mode() & 0o777;
    drop(Store::open(&path).unwrap());
    assert_eq!(mode(), 0o600);
    std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
    drop(Store::open(&path).unwrap());
    assert_eq!(mode(), 0o600);
}

#[test]
fn everything_survives_a_restart_and_the_epoch_grows() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let one = allocation(1);
    let two = allocation(2);
    let store = Store::open(&path).unwrap();
    let id = store.node_id(7).unwrap();
    assert_eq!(store.next_epoch().unwrap(), Epoch(1));
    store.save_allocs(&[one.clone(), two.clone()]).unwrap();
    let restarts = Restarts::from([(
        "web".to_owned(),
        RestartCount { exits: 2, interval_start: Timestamp(7), due: Timestamp(9) },
    )]);
    let local_state = LocalState { restarts, running_since: Timestamp(5), restarting: true };
    store.save_reports(&[(Arc::new(report(one.id)), local_state.clone())]).unwrap();
    drop(store);
    let store = Store::open(&path).unwrap();
    assert_eq!((store.node_id(8).unwrap(), store.next_epoch().unwrap()), (id, Epoch(2)));
    assert_eq!((store.next_epoch_above(Epoch(9)).unwrap(), store.next_epoch().unwrap()), (Epoch(10), Epoch(11)));
    let expect = [
        (one.id, StoredAlloc { alloc: one.clone(), reported: Some(report(one.id)), local_state }),
        (two.id, StoredAlloc { alloc: two.clone(), reported: None, local_state: LocalState::default() }),
    ];
    assert_eq!(store.allocs().unwrap(), BTreeMap::from(expect));
    store.remove_allocs(&[one.id]).unwrap();
    assert_eq!(store.allocs().unwrap().into_keys().collect::<Vec<_>>(), [two.id]);
    store.remove_all_allocs().unwrap();
    drop(store);
    let store = Store::open_existing(&path).unwrap();
    assert_eq!((store.allocs().unwrap(), store.node_id(9).unwrap()), (BTreeMap::new(), id));
}

#[test]
fn a_reboot_is_distinguished_from_an_agent_restart() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("state.redb")).unwrap();
    let is_reboot = ["one", "one", "two", "two"].map(|boot| {
        let is_new = store.is_new_boot(boot).unwrap();
        store.save_boot_id(boot).unwrap();
        is_new
    });
    assert_eq!(is_reboot, [false, false, true, false]);
}

/// A small file system that only this test uses.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("tmpfs"), dir.path(), Some("tmpfs"), flags, Some("size=24m")).unwrap();
        Self(dir)
    }

    fn fill(&self) {
        use std::io::Write;
        let mut filler = File::create(self.0.path().join("filler")).unwrap();
        while filler.write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
    }
}

#[test]
#[ignore = "needs root"]
fn writes_use_the_reserve_on_a_full_disk_and_resume_once_space_is_freed() {
    let disk = SmallDisk::mount();
    let store = Store::open(&disk.0.path().join("state.redb")).unwrap();
    disk.fill();
    let save = |number: u128| store.save_allocs(&[allocation(number)]);
    let refused = (1..100_000).find(|number| save(*number).is_err()).expect("the reserve is finite");
    assert!(refused > 100, "only {refused}");
    std::fs::remove_file(disk.0.path().join("filler")).unwrap();
    save(refused).unwrap();
    assert_eq!(store.allocs().unwrap().len() as u128, refused);
}

#[test]
fn a_second_agent_on_the_same_file_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    let _held = Store::open(&path).unwrap();
    assert!(matches!(Store::open(&path), Err(StoreError::InUse { .. })));
}

#[test]
fn a_corrupt_record_is_rejected_with_recovery_advice() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("state.redb")).unwrap();
    store
        .write(|tables| {
            tables.open_table(META)?.insert("epoch", &[1, 0, 0, 0, 0, 0, 0, 0, 9, 9, 9, 9][..])?;
            Ok(())
        })
        .unwrap();
    let error = store.next_epoch().unwrap_err();
    assert!(matches!(error, StoreError::Damaged { .. }));
    assert!(error.to_string().contains("rebuilds it from the servers"), "{error}");
}

#[test]
fn truncated_and_overwritten_files_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state.redb");
    Store::open(&path).unwrap().save_allocs(&[allocation(1)]).unwrap();
    let whole = std::fs::read(&path).unwrap();
    let damaged = |bytes: &[u8]| {
        std::fs::write(&path, bytes).unwrap();
        let outcome = Store::open(&path).and_then(|store| store.allocs().map(drop));
        assert!(matches!(outcome, Err(StoreError::Damaged { .. })), "{outcome:?}");
    };
    damaged(&whole[..whole.len() / 2]);
    damaged(b"not a database at all, but long enough to look like a header of something else entirely");
    let mut flipped = whole.clone();
    flipped[64..].fill(0x5a);
    damaged(&flipped);
}

#[test]
fn crc32_has_its_published_check_value() {
    assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
}

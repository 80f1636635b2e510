//! Damaged or exchanged files: the store must detect each when it opens, before the server votes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use raft::eraftpb::{Entry, HardState};

use crate::api::StoreError;
use crate::store::journal::{SEGMENT_BYTES, SEGMENTS};
use crate::store::{DiskStore, LogStore, StoredState, Write, genesis};

fn filled() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut store = DiskStore::open(directory.path(), 7).unwrap();
    store.load().unwrap();
    let entries = (2..200).map(|index| Entry { index, term: 3, data: vec![index as u8; 100], ..Entry::default() });
    let hard_state = Some(HardState { term: 3, vote: 7, commit: 100 });
    store.write(genesis(&[7], b"the first state".to_vec())).unwrap();
    store.write(Write { id: 1, hard_state, entries: entries.collect(), snapshot: None }).unwrap();
    store.sync().unwrap();
    directory
}

fn reopen(directory: &Path, id: u64) -> Result<StoredState, StoreError> {
    DiskStore::open(directory, id)?.load()
}

fn assert_damaged(directory: &Path) {
    match reopen(directory, 7) {
        Err(error @ StoreError::Damaged { .. }) => assert!(error.to_string().contains("join again")),
        other => panic!("expected damage, got {other:?}"),
    }
}

#[test]
fn an_empty_truncated_or_missing_database_is_refused() {
    for length in [None, Some(0), Some(1000)] {
        let directory = filled();
        let path = directory.path().join("raft.redb");
        match length {
            None => fs::remove_file(&path).unwrap(),
            Some(length) => fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(length).unwrap(),
        }
        assert_damaged(directory.path());
    }
}

/// Without the floor, an old copy of the database would pass for the newest.
#[test]
fn a_missing_floor_is_refused_beside_a_vote() {
    let directory = filled();
    fs::remove_file(directory.path().join("raft.floor")).unwrap();
    assert_damaged(directory.path());
}

#[test]
fn nobody_else_reads_a_log_also_where_an_earlier_release_made_its_directory() {
    let directory = filled();
    let mode = || directory.path().metadata().unwrap().permissions().mode() & 0o777;
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    reopen(directory.path(), 7).unwrap();
    assert_eq!(mode(), 0o700);
}

#[test]
fn a_database_from_an_old_backup_is_refused() {
    let directory = filled();
    let path = directory.path().join("raft.redb");
    let backup = fs::read(&path).unwrap();
    let mut store = DiskStore::open(directory.path(), 7).unwrap();
    store.write(Write { hard_state: Some(HardState { term: 4, vote: 7, commit: 100 }), ..Write::default() }).unwrap();
    store.sync().unwrap();
    drop(store);
    fs::write(&path, backup).unwrap();
    assert_damaged(directory.path());
}

/// A flipped bit is detected, or it is in an unused place and the loaded state is unchanged.
#[test]
fn no_flipped_bit_changes_what_is_loaded() {
    let directory = filled();
    let path = directory.path().join("raft.redb");
    let whole = reopen(directory.path(), 7).unwrap();
    let content = fs::read(&path).unwrap();
    let mut found = 0;
    for round in 0..60_usize {
        let mut flipped = content.clone();
        flipped[round * 7919 % content.len()] ^= 1 << (round % 8);
        fs::write(&path, &flipped).unwrap();
        match reopen(directory.path(), 7) {
            Ok(stored) => assert_eq!(stored, whole, "round {round}"),
            Err(_) => found += 1,
        }
    }
    assert!(found > 0, "no flip was found, so the test hits nothing that is used");
}

/// The files as a killed process leaves them, with recent writes only in the journal.
fn killed() -> tempfile::TempDir {
    killed_after(5, 2000)
}

/// Like [`killed`], after this many entries of this size, each synced by itself.
fn killed_after(count: u64, bytes: usize) -> tempfile::TempDir {
    let directory = filled();
    let copy = tempfile::tempdir().unwrap();
    let mut store = DiskStore::open(directory.path(), 7).unwrap();
    for index in 200..200 + count {
        let entries = vec![Entry { index, term: 4, data: vec![0; bytes], ..Entry::default() }];
        let hard_state = Some(HardState { term: 4, vote: 7, commit: 150 });
        store.write(Write { id: 2, hard_state, entries, snapshot: None }).unwrap();
        store.sync().unwrap();
    }
    for name in ["raft.redb", "raft.journal", "raft.floor"] {
        fs::copy(directory.path().join(name), copy.path().join(name)).unwrap();
    }
    copy
}

#[test]
fn what_the_journal_alone_holds_is_there_after_a_kill() {
    let directory = killed();
    let stored = reopen(directory.path(), 7).unwrap();
    assert_eq!((stored.entries.len(), stored.hard_state.term), (203, 4));
    assert_eq!(reopen(directory.path(), 7).unwrap(), stored);
}

#[test]
fn nothing_is_lost_when_the_journal_comes_round_and_it_grows_no_further() {
    let directory = killed_after(2 * SEGMENTS + 3, SEGMENT_BYTES * 2 / 5);
    assert_eq!(directory.path().join("raft.journal").metadata().unwrap().len(), SEGMENTS * SEGMENT_BYTES as u64);
    assert_eq!(reopen(directory.path(), 7).unwrap().entries.len() as u64, 198 + 2 * SEGMENTS + 3);
}

/// Only in the current segment could a missing record be an interrupted write.
#[test]
fn a_record_that_is_gone_from_a_full_segment_is_noticed() {
    let directory = killed_after(3, SEGMENT_BYTES * 3 / 5);
    let path = directory.path().join("raft.journal");
    let mut content = fs::read(&path).unwrap();
    let is_used = |segment: &&mut [u8]| segment[SEGMENT_BYTES / 2] != 0;
    content.chunks_mut(SEGMENT_BYTES).find(is_used).unwrap()[512..].fill(0);
    fs::write(&path, content).unwrap();
    let error = reopen(directory.path(), 7).unwrap_err().to_string();
    assert!(error.contains("raft.journal is corrupt (records are missing)"), "{error}");
}

#[test]
fn a_missing_or_emptied_journal_is_refused_while_it_is_needed() {
    let directory = killed();
    let path = directory.path().join("raft.journal");
    let content = fs::read(&path).unwrap();
    let whole = reopen(directory.path(), 7).unwrap();
    // The reopened store was closed in good order, after which earlier releases start without a journal.
    fs::remove_file(&path).unwrap();
    assert_eq!(reopen(directory.path(), 7).unwrap(), whole);

    for nothing in [vec![], vec![0; content.len()]] {
        let directory = killed();
        fs::write(directory.path().join("raft.journal"), nothing).unwrap();
        assert_damaged(directory.path());
    }
}

/// Like the test for the database. In addition, a damaged record must not be mistaken for an interrupted write.
#[test]
fn no_flipped_bit_of_the_journal_loses_a_write() {
    let directory = killed();
    let path = directory.path().join("raft.journal");
    let content = fs::read(&path).unwrap();
    let whole = reopen(killed().path(), 7).unwrap();
    let used: Vec<usize> = (0..content.len()).filter(|at| content[*at] != 0).collect();
    let mut found = 0;
    for round in 0..30 {
        let directory = killed();
        let mut flipped = content.clone();
        flipped[used[round * 7919 % used.len()]] ^= 1 << (round % 8);
        fs::write(directory.path().join("raft.journal"), flipped).unwrap();
        match reopen(directory.path(), 7) {
            Ok(stored) => assert!(stored == whole, "round {round}"),
            Err(_) => found += 1,
        }
    }
    assert!(found > 5, "{found} flips were found: the test hits too little that is used");
}

#[test]
fn another_servers_directory_is_refused() {
    let directory = filled();
    assert!(matches!(reopen(directory.path(), 8), Err(StoreError::WrongServer { expected: 8, found: 7, .. })));
}

#[test]
fn a_store_that_is_open_is_not_opened_again() {
    let directory = filled();
    let _open = DiskStore::open(directory.path(), 7).unwrap();
    assert!(matches!(DiskStore::open(directory.path(), 7), Err(StoreError::InUse { .. })));
}

//! The storage of a real node, in a directory.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;
use crate::storage::container::Container;
use crate::storage::medium::{Directory, FILE_NAME, Medium};

#[test]
fn first_open_creates_storage_and_reopen_restores_it() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("below").join("it");
    let (storage, first) = RedbStorage::open(&path).unwrap();
    assert_ne!(first.id, NodeId(0));
    assert_eq!(first, Remembered::of_new(first.id));
    drop(storage);
    assert_eq!(fs::metadata(path.join(FILE_NAME)).unwrap().permissions().mode() & 0o777, 0o600);

    let (mut storage, again) = RedbStorage::open(&path).unwrap();
    assert_eq!(again, first);
    storage.found(&foundation()).unwrap();
    let mut history = History::new(1);
    for _ in 0..100 {
        let batch = history.next();
        storage.write(&batch).unwrap();
        history.acknowledge(&batch);
    }
    drop(storage);
    let (_, found) = RedbStorage::open(&path).unwrap();
    assert_eq!(found, Remembered { id: first.id, foundation: Some(foundation()), ..history.remembered() });

    let (_other, other) = RedbStorage::open(&directory.path().join("other")).unwrap();
    assert_ne!(other.id, first.id);
}

#[test]
fn open_removes_leftover_temporary_files() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join(format!("{FILE_NAME}.0123.new")), "half of").unwrap();
    drop(RedbStorage::open(directory.path()).unwrap());
    let names: Vec<_> = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert_eq!(names, [FILE_NAME]);
}

#[test]
fn concurrent_first_opens_create_one_storage() {
    let directory = tempfile::tempdir().unwrap();
    let barrier = std::sync::Barrier::new(2);
    std::thread::scope(|scope| {
        let start = || {
            barrier.wait();
            RedbStorage::open(directory.path())
        };
        let (one, two) = (scope.spawn(start), scope.spawn(start));
        // Keep both results alive, so that the successful thread's storage still holds the lock.
        let results = [one.join().unwrap(), two.join().unwrap()];
        assert_eq!(results.iter().filter(|result| result.is_ok()).count(), 1, "{results:?}");
        assert!(results.iter().any(|result| matches!(result, Err(OpenError::InUse { .. }))), "{results:?}");
    });
}

#[test]
fn in_use_error_names_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let (_storage, _) = RedbStorage::open(directory.path()).unwrap();
    let error = RedbStorage::open(directory.path()).unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error:?}");
    assert!(error.to_string().contains(&directory.path().join(FILE_NAME).display().to_string()), "{error}");
}

#[test]
fn container_lock_alone_blocks_opening() {
    let directory = tempfile::tempdir().unwrap();
    let (storage, _) = RedbStorage::open(directory.path()).unwrap();
    let container = Container::new(Directory::new(directory.path()).open().unwrap().unwrap());
    assert!(!container.lock().unwrap());
    drop(storage);
    assert!(container.lock().unwrap());
    let error = RedbStorage::open(directory.path()).unwrap_err();
    assert!(matches!(error, OpenError::InUse { .. }), "{error:?}");
    drop(container);
    RedbStorage::open(directory.path()).unwrap();
}

#[test]
fn storage_rejects_a_different_second_foundation() {
    let disk = SimDisk::new(0);
    let (mut storage, _) = open(&disk).unwrap();
    storage.found(&foundation()).unwrap();
    storage.found(&foundation()).unwrap();
    let other = Foundation { cluster: ClusterId(1), members: Vec::new() };
    assert_eq!(refusal(storage.found(&other)), "the node belongs to another cluster already");
    drop(storage);
    assert_eq!(open(&disk).unwrap().1.foundation, Some(foundation()));
}

#[test]
fn invalid_batch_is_rejected_without_writing() {
    let disk = SimDisk::new(0);
    let (mut storage, _) = open(&disk).unwrap();
    let good = Batch { hard_state: hard_state(3, 7, 1), entries: vec![entry(1, 3, 10), entry(2, 3, 10)], ..Batch::default() };
    storage.write(&good).unwrap();
    let operations = disk.operations();
    let gap = Batch { hard_state: hard_state(4, 0, 1), entries: vec![entry(4, 3, 10)], ..Batch::default() };
    assert_eq!(refusal(storage.write(&gap)), "entry 4 does not follow entry 2");
    assert_eq!(disk.operations(), operations);
    storage.write(&Batch { entries: vec![entry(3, 3, 10)], ..Batch::default() }).unwrap();
    drop(storage);
    let (_, found) = open(&disk).unwrap();
    assert_eq!((found.entries.len(), found.hard_state), (3, hard_state(3, 7, 1).unwrap()));
}

#[test]
fn redb_matches_memory_storage_despite_repeated_batches() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let (mut storage, _) = open(&disk).unwrap();
        let mut history = History::new(seed);
        for _ in 0..200 {
            let batch = history.next();
            storage.write(&batch).unwrap();
            history.acknowledge(&batch);
            if history.rng.u8(0..10) == 0 {
                storage.write(&batch).unwrap();
                history.acknowledge(&batch);
            }
            if history.rng.u8(0..40) == 0 {
                drop(storage);
                let found;
                (storage, found) = open(&disk).unwrap();
                assert_eq!(found, history.remembered(), "seed {seed}");
            }
        }
    }
}

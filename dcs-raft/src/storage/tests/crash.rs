//! Tests for power failures at arbitrary points.

use super::*;

/// Restores power and asserts that the storage holds every acknowledged batch, plus at most the batch in flight.
fn assert_recovers(disk: &SimDisk, history: &mut History, in_flight: Option<&Batch>, context: &str) -> RedbStorage {
    disk.restore_power();
    let (storage, found) = open(disk).unwrap_or_else(|error| panic!("{context}: {error}"));
    if found != history.remembered() {
        if let Some(batch) = in_flight {
            history.acknowledge(batch);
        }
        assert!(found == history.remembered(), "{context}: neither with nor without the batch under way");
    }
    storage
}

#[test]
fn power_failure_loses_at_most_the_unacknowledged_batch() {
    let mut with = 0;
    let mut without = 0;
    for seed in 0..600 {
        let disk = SimDisk::new(seed);
        let mut history = History::new(seed);
        let mut rng = fastrand::Rng::with_seed(seed);
        // The first power failure may interrupt the creation of the file.
        disk.cut_power_after(rng.u64(1..150));
        let mut storage = open(&disk).ok().map(|(storage, _)| storage);
        for life in 0..4 {
            let context = format!("seed {seed}, life {life}");
            let mut in_flight = None;
            if let Some(mut open) = storage {
                loop {
                    let batch = history.next();
                    if open.write(&batch).is_err() {
                        in_flight = Some(batch);
                        break;
                    }
                    history.acknowledge(&batch);
                }
            }
            assert!(disk.is_dark(), "{context}");
            let before = history.remembered();
            let recovered = assert_recovers(&disk, &mut history, in_flight.as_ref(), &context);
            if history.remembered() == before {
                without += 1;
            } else {
                with += 1;
            }
            disk.cut_power_after(rng.u64(1..150));
            // The next power failure may interrupt the recovery itself.
            drop(recovered);
            storage = open(&disk).ok().map(|(storage, _)| storage);
        }
    }
    assert!(with > 20 && without > 20, "{with} with, {without} without the batch under way");
}

#[test]
fn recovered_state_survives_a_second_power_failure() {
    for seed in 0..300 {
        let disk = SimDisk::new(seed);
        let mut history = History::new(seed);
        let (mut storage, _) = open(&disk).unwrap();
        let mut in_flight = history.next();
        disk.cut_power_after(seed % 40 + 1);
        while storage.write(&in_flight).is_ok() {
            history.acknowledge(&in_flight);
            in_flight = history.next();
        }
        drop(assert_recovers(&disk, &mut history, Some(&in_flight), &format!("seed {seed}")));
        // Closing the database wrote to the file, and the power failure may keep any part of those writes.
        disk.cut_power();
        assert_recovers(&disk, &mut history, None, &format!("seed {seed}, again"));
    }
}

#[test]
fn acknowledged_foundation_survives_power_failure() {
    for seed in 0..100 {
        let disk = SimDisk::new(seed);
        let (mut storage, _) = open(&disk).unwrap();
        disk.cut_power_after(seed % 12 + 1);
        let founded = storage.found(&foundation()).is_ok();
        disk.restore_power();
        let (_, found) = open(&disk).unwrap();
        assert!(found.foundation == Some(foundation()) || (!founded && found.foundation.is_none()), "seed {seed}: {found:?}");
    }
}

#[test]
fn acknowledged_batches_survive_io_errors_and_power_failure() {
    let mut between_tries = 0;
    for seed in 0..600 {
        let disk = SimDisk::new(seed);
        let mut history = History::new(seed);
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut storage, _) = open(&disk).unwrap();
        disk.cut_power_after(rng.u64(1..150));
        let in_flight = 'life: loop {
            let batch = history.next();
            let mut tries = 0;
            loop {
                match rng.u8(0..6) {
                    0 => disk.fail_syncs(rng.u64(1..3)),
                    1 | 2 => disk.fail_after(rng.u64(0..20)),
                    _ => (),
                }
                if storage.write(&batch).is_ok() {
                    break;
                }
                if disk.is_dark() {
                    between_tries += usize::from(tries > 0);
                    break 'life batch;
                }
                tries += 1;
            }
            history.acknowledge(&batch);
        };
        drop(storage);
        assert_recovers(&disk, &mut history, Some(&in_flight), &format!("seed {seed}"));
    }
    assert!(between_tries > 20, "{between_tries}");
}

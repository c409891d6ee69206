//! The guarantees of [`KeyValueStore`](crate::KeyValueStore) about permanent keys, errors and the watch.

use std::collections::HashSet;
use std::time::Duration;

use super::Scene;
use super::client::{Client, ROUNDS, must, race};
use super::scene::eventually;
use crate::{Consistency, Cursor, Deadline, Deletion, ErrorKind, Expect, Fate};

async fn keys(client: &Client, consistency: Consistency) -> Vec<String> {
    let snapshot = must(client.store.read(&client.prefix, consistency, client.soon()).await);
    let mut keys: Vec<_> = snapshot.entries.into_iter().map(|entry| entry.key).collect();
    keys.sort();
    keys
}

pub(super) async fn k01_a_prefix_covers_its_keys_and_no_others(scene: Scene) {
    let a = scene.client("a").await;
    let neighbour = format!("{}x", scene.path("2").prefix());
    must(a.store.put(&neighbour, b"1", Expect::Any, a.soon()).await);
    assert!(keys(&a, Consistency::Linearizable).await.is_empty());
    a.set("x", "1").await;
    a.set("deep/y", "1").await;
    assert_eq!(keys(&a, Consistency::Linearizable).await, [a.key("deep/y"), a.key("x")]);
    must(a.store.delete_prefix(&a.prefix, a.soon()).await);
    assert!(keys(&a, Consistency::Linearizable).await.is_empty());
    assert!(must(a.store.get(&neighbour, a.soon()).await).is_some());
}

pub(super) async fn k02_reads_show_acknowledged_writes_unchanged(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    for value in ["plain", "", " padded \n", "nul \0 'quoted' \"%_\\ é"] {
        let revision = a.set("x", value).await;
        let entry = b.get("x").await.expect("it was written");
        assert_eq!((entry.value.as_slice(), &entry.revision, &entry.handle), (value.as_bytes(), &revision, &None));
        for (client, consistency) in [(&a, Consistency::Relaxed), (&b, Consistency::Linearizable)] {
            assert_eq!(must(client.store.read(&a.prefix, consistency, a.soon()).await).entries, std::slice::from_ref(&entry));
        }
    }
}

pub(super) async fn k03_a_write_happens_only_if_its_condition_holds(scene: Scene) {
    let a = scene.client("a").await;
    let first = a.put("x", "1", Expect::Absent).await.expect("it was absent");
    assert_eq!(a.put("x", "2", Expect::Absent).await, None);
    let second = a.put("x", "3", Expect::Revision(&first)).await.expect("the revision is current");
    assert_eq!(a.put("x", "4", Expect::Revision(&first)).await, None);
    assert_eq!(a.value("x").await.as_deref(), Some("3"));
    a.delete("x", Expect::Any).await;
    assert_eq!(a.put("x", "5", Expect::Revision(&second)).await, None, "a revision never creates a key");
}

pub(super) async fn k04_a_deletion_happens_only_if_its_condition_holds(scene: Scene) {
    let a = scene.client("a").await;
    assert_eq!(a.delete("x", Expect::Any).await, Deletion::Absent);
    let (old, new) = (a.set("x", "1").await, a.set("x", "2").await);
    assert_eq!(a.delete("x", Expect::Revision(&old)).await, Deletion::Refused);
    assert_eq!(a.delete("x", Expect::Absent).await, Deletion::Refused);
    assert!(matches!(a.delete("x", Expect::Revision(&new)).await, Deletion::Deleted(_)));
    assert_eq!(a.delete("x", Expect::Revision(&new)).await, Deletion::Absent);
}

pub(super) async fn k05_a_revision_is_never_reused(scene: Scene) {
    let a = scene.client("a").await;
    let mut seen = HashSet::new();
    for round in 0..6 {
        assert!(seen.insert(a.set("x", &round.to_string()).await), "round {round}");
        if round % 2 == 1 {
            a.delete("x", Expect::Any).await;
        }
    }
}

pub(super) async fn k06_a_conditional_write_is_atomic(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    for round in 0..ROUNDS {
        let key = format!("x{round}");
        let (one, other) = race(round, a.put(&key, "a", Expect::Absent), b.put(&key, "b", Expect::Absent)).await;
        let revision = one.xor(other).expect("exactly one of two creates the key");
        let expect = Expect::Revision(&revision);
        let (one, other) = race(round, a.put(&key, "c", expect), b.put(&key, "d", expect)).await;
        let revision = one.xor(other).expect("exactly one of two replaces a revision");
        let expect = Expect::Revision(&revision);
        let (deleted, written) = race(round, a.delete(&key, expect), b.put(&key, "e", expect)).await;
        assert_ne!(matches!(deleted, Deletion::Deleted(_)), written.is_some(), "round {round}");
    }
}

pub(super) async fn k07_a_value_beyond_the_limit_is_refused(scene: Scene) {
    let a = scene.client("a").await;
    let Some(size) = scene.profile.too_large else { return };
    let error = a.store.put(&a.key("x"), &vec![b'x'; size + 1], Expect::Any, a.soon()).await.expect_err("it is too large");
    assert_eq!((error.kind, error.fate), (ErrorKind::Misconfigured, Fate::NotApplied));
    assert_eq!(a.get("x").await, None);
}

pub(super) async fn k08_a_lost_answer_is_never_reported_as_not_applied(scene: Scene) {
    let ((a, link), b) = (scene.client_behind_link("a").await, scene.client("b").await);
    a.set("x", "before").await;
    link.lose_answers(true).await;
    let error = a.store.put(&a.key("x"), b"after", Expect::Any, a.soon()).await.expect_err("no answer comes");
    assert!(error.fate == Fate::Unknown || b.value("x").await.as_deref() == Some("before"), "{}", error.chain());
}

pub(super) async fn k09_a_silent_server_gives_an_error_by_the_deadline(scene: Scene) {
    let (a, link) = scene.client_behind_link("a").await;
    let (_, held) = a.wins().await;
    link.cut().await;
    let time_limit = a.timing.retry_timeout / 2;
    let renewal = tokio::time::timeout(time_limit * 4, a.store.renew_lock(&a.lock, &a.name, &held, Deadline::after(time_limit))).await;
    assert!(matches!(renewal, Ok(Err(_))), "a renewal without an answer is neither kept nor lost: {renewal:?}");
    let read = tokio::time::timeout(time_limit * 4, a.store.get(&a.lock, Deadline::after(time_limit))).await;
    assert!(matches!(read, Ok(Err(_))), "{read:?}");
}

/// Waits until the watch reports a change of the lock after `cursor`.
async fn wait_for_lock_change(client: &Client, cursor: Cursor) {
    eventually("a report of the change", client.timing.retry_timeout, || async {
        let changes = must(client.store.wait_for_changes(&client.prefix, cursor, Deadline::after(Duration::from_secs(1))).await);
        if changes.unnamed || changes.keys.iter().any(|change| change.key == client.lock) { Ok(()) } else { Err(format!("{changes:?}")) }
    })
    .await;
}

pub(super) async fn k10_a_change_before_a_wait_is_reported_also_after_a_cancelled_one(scene: Scene) {
    let (a, b) = (scene.client("a").await, scene.client("b").await);
    let cursor = async || must(b.store.read(&b.prefix, Consistency::Linearizable, b.soon()).await).cursor;
    let before = cursor().await;
    let (_, held) = a.wins().await;
    wait_for_lock_change(&b, before).await;

    let before = cursor().await;
    a.release(&held).await;
    // Cancels a wait after its first poll.
    let _ = futures::poll!(b.store.wait_for_changes(&b.prefix, before, b.soon()));
    wait_for_lock_change(&b, before).await;
}

/// SQL's `LIKE` ignores case and has the wildcards `_` and `%`. Globs and regular expressions have others. A cluster would then read or
/// delete the keys of its neighbour.
pub(super) async fn k11_keys_and_prefixes_match_literally(scene: Scene) {
    let a = scene.client("a").await;
    let neighbour = "a-b/x";
    a.set(neighbour, "neighbour").await;
    for directory in ["a_b/", "a%b/", "a.b/", "a*b/", "a?b/", "A-B/"] {
        let (prefix, own) = (a.key(directory), format!("{directory}x"));
        assert_eq!(a.get(&own).await, None, "the key `{own}` matches `{neighbour}`");
        a.set(&own, "own").await;
        let snapshot = must(a.store.read(&prefix, Consistency::Linearizable, a.soon()).await);
        let found: Vec<_> = snapshot.entries.into_iter().map(|entry| entry.key).collect();
        assert_eq!(found, [a.key(&own)], "the keys under `{directory}`");
        must(a.store.delete_prefix(&prefix, a.soon()).await);
        assert_eq!(keys(&a, Consistency::Linearizable).await, [a.key(neighbour)], "the keys left after deleting `{directory}`");
        assert_eq!(a.value(neighbour).await.as_deref(), Some("neighbour"));
    }
}

/// Many stores return a listing in pages, of 100 or 256 keys by default.
pub(super) async fn k12_a_prefix_covers_more_keys_than_one_page(scene: Scene) {
    const KEYS: usize = 300;
    let a = scene.client("a").await;
    for number in 0..KEYS {
        a.set(&format!("members/{number}"), "1").await;
    }
    for consistency in [Consistency::Relaxed, Consistency::Linearizable] {
        assert_eq!(keys(&a, consistency).await.len(), KEYS, "the keys in a {consistency:?} read");
    }
    // A store may need one request for each key.
    must(a.store.delete_prefix(&a.prefix, Deadline::after(a.timing.retry_timeout * 6)).await);
    assert_eq!(keys(&a, Consistency::Linearizable).await.len(), 0, "the keys left after the deletion");
}

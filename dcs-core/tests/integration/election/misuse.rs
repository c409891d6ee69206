//! Elections with a name that is taken, a deleted lock, or a careless caller.

use dcs_core::Dcs;
use tokio::time::sleep;

use super::*;

const TERM: &str = "/service/task/term";

fn dcs(server: &Arc<Server>, name: &str, plan: &Plan) -> Arc<dyn Dcs> {
    let store = FaultyStore::new(server.client(TIMING), plan.clone());
    Arc::new(KeyValueDcs::new(store, Arc::clone(server.clock()), ClusterPath::new(None, "task"), name.into(), TIMING))
}

pub(super) fn with_tokens(server: &Arc<Server>, name: &str, plan: &Plan) -> Election {
    Election::builder(dcs(server, name, plan), name).clock(Arc::clone(server.clock())).start().unwrap()
}

async fn put(server: &Arc<Server>, key: &str, value: &str) {
    server.client(TIMING).put(&format!("/service/task/{key}"), value.as_bytes(), Expect::Any, Deadline::after(ATTEMPT)).await.unwrap();
}

async fn delete(server: &Arc<Server>, key: &str) {
    server.client(TIMING).delete(key, Expect::Any, Deadline::after(ATTEMPT)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn election_refuses_lock_of_database_cluster() {
    for (key, value) in [("initialize", ""), ("initialize", "7710433467121207389"), ("members/a", r#"{"conn_url":"postgres://a/b"}"#)] {
        for join in [candidate, with_tokens] {
            let server = server();
            put(&server, key, value).await;
            let alice = join(&server, "alice", &plan());
            let error = alice.campaign().await.unwrap_err();
            assert!(error.kind == ErrorKind::Misconfigured && error.chain().contains("PostgreSQL cluster"), "{}", error.chain());
            assert_eq!(server.entries().len(), 1, "nothing was written");
            put(&server, "leader", "a").await;
            sleep(TIMING.loop_wait).await;
            assert_eq!(alice.observe().now(), Seen::Leader("a".into()), "it may still observe");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leader_yields_only_to_database_cluster_keys() {
    let server = server();
    let alice = with_tokens(&server, "alice", &plan());
    let leadership = wins(&alice).await;
    put(&server, "members/alice", "{}").await;
    put(&server, "config", r#"{"batch":5}"#).await;
    assert_eq!(leadership.hold(sleep(TIMING.ttl)).await, Ok(()));
    put(&server, "members/a", r#"{"conn_url":"postgres://a/b"}"#).await;
    assert_eq!(loses(&leadership).await, Lost::TakenAway);
    assert_eq!(alice.campaign().await.unwrap_err().kind, ErrorKind::Misconfigured);
    assert_eq!(owner(&server), None);
}

/// The lock is deleted while a renewal is in flight, and the renewal recreates it.
#[tokio::test(start_paused = true)]
async fn recreated_lock_does_not_revive_superseded_token() {
    for fault in [Fault::Delay(Duration::from_secs(1)), Fault::Late(Duration::from_secs(1)), Fault::DropRequest] {
        for bob_leads in [true, false] {
            let (server, plan) = (server(), plan());
            let alice = with_tokens(&server, "alice", &plan);
            let leadership = wins(&alice).await;
            plan.next(Some(Call::Renew), fault);
            sleep(TIMING.loop_wait + Duration::from_millis(100)).await;
            assert_eq!(plan.left(), 0, "the renewal is in flight");
            delete(&server, LOCK).await;
            if bob_leads {
                wins(&with_tokens(&server, "bob", &self::plan())).await.resign().await.unwrap();
                // Drops the next read, so that the renewal itself must detect the newer token.
                plan.next(Some(Call::Read), Fault::DropRequest);
            }
            let held = leadership.hold(sleep(Duration::from_secs(2))).await;
            assert_eq!(held.is_err(), bob_leads, "{fault:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn leader_restores_its_deleted_token() {
    let server = server();
    let alice = with_tokens(&server, "alice", &plan());
    let leadership = wins(&alice).await;
    delete(&server, TERM).await;
    assert_eq!(leadership.hold(sleep(TIMING.ttl)).await, Ok(()));
    leadership.resign().await.unwrap();
    assert_eq!(wins(&with_tokens(&server, "bob", &plan())).await.fencing_token(), Some(2));
}

#[tokio::test(start_paused = true)]
async fn leave_ends_a_held_leadership() {
    let server = server();
    let alice = with_tokens(&server, "alice", &plan());
    let leadership = wins(&alice).await;
    let lease = leadership.lease().unwrap();
    let (left, lost) = tokio::join!(timeout(TIMING.ttl * 2, alice.leave()), timeout(ATTEMPT, leadership.lost()));
    assert!(left.is_ok() && lost.is_ok(), "{left:?} {lost:?}");
    assert!(owner(&server).is_none() && server.clock().now() >= lease.valid_until());

    let bob = with_tokens(&server, "bob", &plan());
    let leadership = wins(&bob).await;
    drop(bob);
    assert_eq!(leadership.hold(sleep(TIMING.ttl * 2)).await, Ok(()), "dropping the election is not leaving it");
}

#[tokio::test(start_paused = true)]
async fn dcs_of_another_candidate_is_rejected() {
    let server = server();
    let refusal = Election::builder(dcs(&server, "bob", &plan()), "alice").start().unwrap_err().to_string();
    assert!(refusal.contains("`bob`") && refusal.contains("`alice`"), "{refusal}");
    let unchecked = Election::start(dcs(&server, "bob", &plan()), "alice".into(), Arc::clone(server.clock()), TIMING);
    assert_eq!(unchecked.campaign().await.unwrap_err().kind, ErrorKind::Misconfigured);
    assert_eq!(owner(&server), None);
}

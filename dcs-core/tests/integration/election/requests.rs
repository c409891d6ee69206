//! Tests for single attempts to lead, and for updates of the leader's value.

use dcs_core::election::UpdateError;

use super::misuse::with_tokens;
use super::*;

#[tokio::test(start_paused = true)]
async fn try_campaign_never_waits_for_the_lock() {
    let (server, plan) = (server(), plan());
    let (alice, bob) = (with_tokens(&server, "alice", &plan), with_tokens(&server, "bob", &plan));
    let begun = Instant::now();
    let leadership = alice.try_campaign().await.unwrap().expect("the lock is free");
    assert!(alice.try_campaign().await.unwrap().is_none() && bob.try_campaign().await.unwrap().is_none());
    tokio::select! {
        biased;
        won = bob.campaign() => panic!("{won:?}"),
        queued = bob.try_campaign() => assert!(queued.unwrap().is_none()),
    }
    leadership.resign().await.unwrap();
    let again = alice.try_campaign().await.unwrap().expect("bob's attempts are over");
    assert_eq!((again.fencing_token(), begun.elapsed().as_secs()), (Some(2), 0));

    plan.set_connection(Connection::Silent);
    assert_eq!(timeout(TIMING.ttl, bob.try_campaign()).await.unwrap().unwrap_err().kind, ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn set_value_keeps_token_and_leadership() {
    let (server, plan) = (server(), plan());
    let (alice, bob) = (with_tokens(&server, "alice", &plan), with_tokens(&server, "bob", &self::plan()));
    let announced = async || {
        tokio::time::sleep(Duration::from_millis(10)).await;
        bob.announcements().next_leader().await.map(|leader| (leader.token, leader.value))
    };
    let leadership = wins(&alice).await;
    // Updates the value back to back, for longer than the ttl.
    plan.always(Some(Fault::Delay(Duration::from_millis(200))));
    for number in 0..=100 {
        leadership.set_value(number.to_string()).await.unwrap();
    }
    assert!(matches!(leadership.set_value("x".repeat(16_385)).await, Err(UpdateError::Invalid(_))));
    assert_eq!(announced().await, Some((1, "100".to_owned())));
    leadership.resign().await.unwrap();

    let leadership = alice.campaign().await.unwrap();
    assert_eq!(announced().await, Some((2, "100".to_owned())));
    plan.set_connection(Connection::Cut);
    assert!(matches!(leadership.set_value("late").await, Err(UpdateError::Lost(Lost::NotRenewed))));
}

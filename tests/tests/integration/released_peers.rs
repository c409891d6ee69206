//! `Peers::ask_for_word` is the released name of `Peers::check_failsafe`. An implementation of either serves the callers of both.

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::Deadline;
use dcs_core::model::{Lsn, MemberName};
use ha_engine::ports::{FailsafeCall, PeerAnswer, PeerTarget, Peers};

type Positions = Option<BTreeMap<MemberName, Lsn>>;

/// Defines a type that implements the required methods of `Peers`, and acknowledges every failsafe check in `$method`.
macro_rules! peers {
    ($name:ident $(, $method:ident)?) => {
        #[derive(Debug)]
        struct $name;

        #[async_trait]
        impl Peers for $name {
            async fn poll(&self, _: &[PeerTarget], _: Deadline) -> Vec<(MemberName, PeerAnswer)> {
                Vec::new()
            }

            async fn is_alive(&self, _: &str, _: Deadline) -> bool {
                false
            }

            $(async fn $method(&self, _: &[PeerTarget], call: &FailsafeCall, _: Deadline) -> Positions {
                Some(BTreeMap::from([(call.name.clone(), Lsn(7))]))
            })?
        }
    };
}

peers!(Released, ask_for_word);
peers!(Current, check_failsafe);
peers!(Incomplete);

async fn call_both_names(peers: &dyn Peers) -> [Positions; 2] {
    let call = FailsafeCall { name: "a".into(), conn_url: String::new(), api_url: String::new(), slots: None };
    let deadline = Deadline::after(Duration::from_secs(5));
    [peers.ask_for_word(&[], &call, deadline).await, peers.check_failsafe(&[], &call, deadline).await]
}

#[tokio::test]
async fn either_name_reaches_either_implementation() {
    let acknowledged = Some(BTreeMap::from([("a".into(), Lsn(7))]));
    assert_eq!(call_both_names(&Released).await, [acknowledged.clone(), acknowledged.clone()]);
    assert_eq!(call_both_names(&Current).await, [acknowledged.clone(), acknowledged]);
}

#[tokio::test]
async fn missing_implementation_fails_the_check() {
    assert_eq!(call_both_names(&Incomplete).await, [None, None]);
}

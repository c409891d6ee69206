//! The result of the last load, so that a wait can detect a change.
//!
//! One object can hold several values, and the leader object changes on every renewal, so contents are compared instead of versions. This
//! client's own writes are added to the known state once the server confirms them.

use std::collections::BTreeMap;

use dcs_core::{Interest, MemberInterest, codec};

use crate::cache::Content;
use crate::object::{Annotations, Names, Object, annotation};

const STATUS: [&str; 3] = [annotation::OPTIME, annotation::SLOTS, annotation::RETAIN_SLOTS];
const FAILOVER: [&str; 3] = [annotation::LEADER, annotation::MEMBER, annotation::SCHEDULED_AT];
const SYNC: [&str; 3] = [annotation::LEADER, annotation::SYNC_STANDBY, annotation::QUORUM];

/// The loaded values whose change can end a wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KnownState {
    /// The lock holder and its `acquireTime`.
    pub(crate) leader: Option<(String, Option<String>)>,
    pub(crate) term: Option<String>,
    pub(crate) status: [Option<String>; 3],
    pub(crate) config: Option<String>,
    pub(crate) failover: [Option<String>; 3],
    pub(crate) sync: [Option<String>; 3],
    /// Each member's `status` annotation, by member name.
    pub(crate) members: BTreeMap<String, Option<String>>,
}

impl KnownState {
    pub(crate) fn of(content: &Content) -> Self {
        let texts = |object: Option<&Object>, names: [&str; 3]| names.map(|name| text(object, name));
        let leader = content.leader.as_deref();
        let [failover, sync] = [content.failover.as_deref(), content.sync.as_deref()];
        Self {
            leader: content.holder.clone().map(|holder| (holder, text(leader, annotation::ACQUIRE_TIME))),
            term: text(leader, annotation::TERM),
            status: texts(leader, STATUS),
            config: text(content.config.as_deref(), annotation::CONFIG),
            failover: texts(failover, FAILOVER),
            sync: texts(sync, SYNC),
            members: content.pods.iter().map(|pod| (pod.metadata.name.clone(), text(Some(pod), annotation::STATUS))).collect(),
        }
    }

    /// Copies the values of `annotations` from the write response `written`. Ignores the object's other annotations.
    pub(crate) fn record_write(&mut self, written: &Object, annotations: &Annotations, names: &Names) {
        let name = &written.metadata.name;
        let is = |one: &str| annotations.iter().any(|(name, _)| *name == one);
        let record_write = |parts: &mut [Option<String>; 3], names: [&str; 3]| {
            for (part, name) in parts.iter_mut().zip(names).filter(|(_, name)| is(name)) {
                *part = text(Some(written), name);
            }
        };
        if *name == names.leader {
            record_write(&mut self.status, STATUS);
            if is(annotation::TERM) {
                self.term = text(Some(written), annotation::TERM);
            }
            if is(annotation::LEADER) {
                // The lock was just written, so it cannot have expired.
                let holder = text(Some(written), annotation::LEADER).filter(|holder| !holder.is_empty());
                self.leader = holder.map(|holder| (holder, text(Some(written), annotation::ACQUIRE_TIME)));
            }
        } else if *name == names.config && is(annotation::CONFIG) {
            self.config = text(Some(written), annotation::CONFIG);
        } else if *name == names.failover {
            record_write(&mut self.failover, FAILOVER);
        } else if *name == names.sync {
            record_write(&mut self.sync, SYNC);
        }
    }

    /// Returns the names of the objects that differ in `now` and match `interest`. Ignores the pod of the member `me`.
    pub(crate) fn changes<'a>(&self, now: &'a Self, interest: Interest, names: &'a Names, me: &str) -> Vec<&'a str> {
        let leader = self.leader != now.leader || self.term != now.term || (interest.status && self.status != now.status);
        let mut changes = Vec::new();
        let objects = [
            (leader, &names.leader),
            (self.config != now.config, &names.config),
            (self.failover != now.failover, &names.failover),
            (interest.sync && self.sync != now.sync, &names.sync),
        ];
        changes.extend(objects.into_iter().filter(|(changed, _)| *changed).map(|(_, name)| name.as_str()));
        let others = now.members.iter().filter(|(name, _)| *name != me);
        changes.extend(
            others.filter(|(name, status)| self.member_changed(name, status.as_deref(), interest.members)).map(|(name, _)| name.as_str()),
        );
        // A removed member has no object left, so the leader object stands for it.
        let gone = self.members.keys().any(|name| name != me && !now.members.contains_key(name));
        if gone && interest.members == MemberInterest::Any {
            changes.push(&names.leader);
        }
        changes
    }

    fn member_changed(&self, name: &str, status: Option<&str>, interest: MemberInterest) -> bool {
        match (interest, self.members.get(name)) {
            (MemberInterest::None, _) => false,
            (_, None) => true,
            (MemberInterest::Any, Some(before)) => before.as_deref() != status,
            (MemberInterest::States, Some(before)) => before.as_deref() != status && state(before.as_deref()) != state(status),
        }
    }
}

fn text(object: Option<&Object>, name: &str) -> Option<String> {
    object.and_then(|object| object.annotation(name)).map(str::to_owned)
}

/// Extracts the parts of a member's status that other members react to: its state and its `nosync` tag.
fn state(status: Option<&str>) -> (Option<String>, bool) {
    let record = codec::decode_member(status.unwrap_or_default().as_bytes()).value;
    (record.state, record.tags.nosync())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    fn names() -> Names {
        Names::new("s", None, false)
    }

    fn changes(before: &KnownState, after: &KnownState, interest: Interest) -> Vec<String> {
        before.changes(after, interest, &names(), "me").into_iter().map(str::to_owned).collect()
    }

    fn member(name: &str, status: &str) -> KnownState {
        KnownState { members: [(name.to_owned(), Some(status.to_owned()))].into(), ..KnownState::default() }
    }

    #[test]
    fn leader_change_wakes_every_watcher() {
        let led = |since: &str| KnownState { leader: Some(("a".to_owned(), Some(since.to_owned()))), ..KnownState::default() };
        for interest in [Interest::LEADER, Interest::FOLLOWER] {
            assert_eq!(changes(&KnownState::default(), &led("1"), interest), ["s-leader"]);
            assert_eq!(changes(&led("1"), &KnownState::default(), interest), ["s-leader"]);
            assert_eq!(changes(&led("1"), &led("2"), interest), ["s-leader"]);
            assert!(changes(&led("1"), &led("1"), interest).is_empty());
        }
    }

    fn object(name: &str, annotations: &[(&str, &str)]) -> Arc<Object> {
        let annotations: BTreeMap<_, _> = annotations.iter().copied().collect();
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name, "annotations": annotations}})).unwrap())
    }

    /// Another client's write to the same object, before or after ours, must still wake a waiter.
    #[test]
    fn own_write_does_not_hide_other_clients_changes() {
        // The response to our history write contains another client's configuration, which no load has shown.
        let mut known = KnownState::default();
        let response = object("s-config", &[("config", "{}"), ("history", "[]")]);
        known.record_write(&response, &vec![("history", Some("[]".to_owned()))], &names());
        assert_eq!(known, KnownState::default());
        let seen = KnownState::of(&Content { config: Some(response), ..Content::default() });
        assert_eq!(changes(&known, &seen, Interest::LEADER), ["s-config"]);
        // After the response to our write, the watch delivered another client's failover request.
        let (ours, theirs) = (object("s-failover", &[("member", "a")]), object("s-failover", &[("member", "b")]));
        known.record_write(&ours, &vec![("leader", None), ("member", Some("a".to_owned())), ("scheduled_at", None)], &names());
        let seen = |failover: Arc<Object>| KnownState::of(&Content { failover: Some(failover), ..Content::default() });
        assert!(changes(&known, &seen(ours), Interest::LEADER).is_empty());
        assert_eq!(changes(&known, &seen(theirs), Interest::LEADER), ["s-failover"]);
    }

    /// Recording a status write must not mark the lock annotations as known.
    #[test]
    fn only_lock_writes_update_the_known_leader() {
        let lock = object("s-leader", &[("leader", "me"), ("acquireTime", "1"), ("optime", "7")]);
        let content = Content { leader: Some(Arc::clone(&lock)), holder: Some("me".to_owned()), ..Content::default() };
        let mut known = KnownState::default();
        known.record_write(&lock, &vec![("optime", Some("7".to_owned())), ("slots", None)], &names());
        assert_eq!(changes(&known, &KnownState::of(&content), Interest::FOLLOWER), ["s-leader"]);
        known.record_write(&lock, &vec![("leader", Some("me".to_owned()))], &names());
        assert_eq!(known, KnownState::of(&content));
        // Release the lock.
        let free = object("s-leader", &[("acquireTime", "1"), ("optime", "7")]);
        known.record_write(&free, &vec![("leader", None)], &names());
        assert_eq!(known, KnownState::of(&Content { leader: Some(free), ..Content::default() }));
    }

    #[test]
    fn leader_position_change_wakes_only_followers() {
        let at = |position: &str| KnownState { status: [Some(position.to_owned()), None, None], ..KnownState::default() };
        assert_eq!(changes(&at("1"), &at("2"), Interest::FOLLOWER), ["s-leader"]);
        assert!(changes(&at("1"), &at("2"), Interest::LEADER).is_empty());
    }

    /// A member's changes to its own pod never wake it.
    #[test]
    fn new_member_or_state_change_wakes_other_members() {
        let (running, moved, stopped) = (r#"{"state":"running"}"#, r#"{"state":"running","xlog_location":5}"#, r#"{"state":"stopped"}"#);
        assert_eq!(changes(&KnownState::default(), &member("b", running), Interest::LEADER), ["b"]);
        assert_eq!(changes(&member("b", running), &member("b", stopped), Interest::LEADER), ["b"]);
        assert!(changes(&member("b", running), &member("b", moved), Interest::LEADER).is_empty());
        let nosync = r#"{"state":"running","tags":{"nosync":true}}"#;
        assert_eq!(changes(&member("b", running), &member("b", nosync), Interest::LEADER), ["b"]);
        assert!(changes(&member("me", running), &member("me", stopped), Interest::LEADER).is_empty());
        let any = Interest { members: MemberInterest::Any, ..Interest::LEADER };
        assert_eq!(changes(&member("b", running), &member("b", moved), any), ["b"]);
        assert_eq!(changes(&member("b", running), &KnownState::default(), any), ["s-leader"]);
        assert!(changes(&member("b", running), &KnownState::default(), Interest::LEADER).is_empty());
    }
}

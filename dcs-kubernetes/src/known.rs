//! The result of the last load, so that a wait can detect a change.
//!
//! One object can hold several values, and the leader object changes on every renewal, so contents are compared instead of versions. Own
//! writes count as known once they are confirmed.

use std::collections::BTreeMap;

use dcs_core::{Interest, MemberInterest, codec};

use crate::cache::Content;
use crate::object::{Annotations, Names, Object, annotation};

const STATUS: [&str; 3] = [annotation::OPTIME, annotation::SLOTS, annotation::RETAIN_SLOTS];
const FAILOVER: [&str; 3] = [annotation::LEADER, annotation::MEMBER, annotation::SCHEDULED_AT];
const SYNC: [&str; 3] = [annotation::LEADER, annotation::SYNC_STANDBY, annotation::QUORUM];

/// The parts of a load that can end a wait.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Known {
    /// Who leads, and since when.
    pub(crate) leader: Option<(String, Option<String>)>,
    pub(crate) term: Option<String>,
    pub(crate) status: [Option<String>; 3],
    pub(crate) config: Option<String>,
    pub(crate) failover: [Option<String>; 3],
    pub(crate) sync: [Option<String>; 3],
    /// By name, what each member says.
    pub(crate) members: BTreeMap<String, Option<String>>,
}

impl Known {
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

    /// Takes over these annotations as `written` has them, and nothing else of it.
    pub(crate) fn learn(&mut self, written: &Object, annotations: &Annotations, names: &Names) {
        let name = &written.metadata.name;
        let is = |one: &str| annotations.iter().any(|(name, _)| *name == one);
        let learn = |parts: &mut [Option<String>; 3], names: [&str; 3]| {
            for (part, name) in parts.iter_mut().zip(names).filter(|(_, name)| is(name)) {
                *part = text(Some(written), name);
            }
        };
        if *name == names.leader {
            learn(&mut self.status, STATUS);
            if is(annotation::TERM) {
                self.term = text(Some(written), annotation::TERM);
            }
            if is(annotation::LEADER) {
                // Written a moment ago, and so not expired.
                let holder = text(Some(written), annotation::LEADER).filter(|holder| !holder.is_empty());
                self.leader = holder.map(|holder| (holder, text(Some(written), annotation::ACQUIRE_TIME)));
            }
        } else if *name == names.config && is(annotation::CONFIG) {
            self.config = text(Some(written), annotation::CONFIG);
        } else if *name == names.failover {
            learn(&mut self.failover, FAILOVER);
        } else if *name == names.sync {
            learn(&mut self.sync, SYNC);
        }
    }

    /// The objects that say something else `now`, and which `me` wants to hear of.
    pub(crate) fn news<'a>(&self, now: &'a Self, interest: Interest, names: &'a Names, me: &str) -> Vec<&'a str> {
        let leader = self.leader != now.leader || self.term != now.term || (interest.status && self.status != now.status);
        let mut news = Vec::new();
        let objects = [
            (leader, &names.leader),
            (self.config != now.config, &names.config),
            (self.failover != now.failover, &names.failover),
            (interest.sync && self.sync != now.sync, &names.sync),
        ];
        news.extend(objects.into_iter().filter(|(changed, _)| *changed).map(|(_, name)| name.as_str()));
        let others = now.members.iter().filter(|(name, _)| *name != me);
        news.extend(others.filter(|(name, says)| self.tells(name, says.as_deref(), interest.members)).map(|(name, _)| name.as_str()));
        // A removed member has no object left, so the leader object stands for it.
        let gone = self.members.keys().any(|name| name != me && !now.members.contains_key(name));
        if gone && interest.members == MemberInterest::Any {
            news.push(&names.leader);
        }
        news
    }

    fn tells(&self, name: &str, says: Option<&str>, interest: MemberInterest) -> bool {
        match (interest, self.members.get(name)) {
            (MemberInterest::None, _) => false,
            (_, None) => true,
            (MemberInterest::Any, Some(before)) => before.as_deref() != says,
            (MemberInterest::States, Some(before)) => before.as_deref() != says && state(before.as_deref()) != state(says),
        }
    }
}

fn text(object: Option<&Object>, name: &str) -> Option<String> {
    object.and_then(|object| object.annotation(name)).map(str::to_owned)
}

/// What others have to react to in what a member says: its state, and whether it may be a synchronous standby.
fn state(says: Option<&str>) -> (Option<String>, bool) {
    let record = codec::decode_member(says.unwrap_or_default().as_bytes()).value;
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

    fn news(before: &Known, after: &Known, interest: Interest) -> Vec<String> {
        before.news(after, interest, &names(), "me").into_iter().map(str::to_owned).collect()
    }

    fn member(name: &str, says: &str) -> Known {
        Known { members: [(name.to_owned(), Some(says.to_owned()))].into(), ..Known::default() }
    }

    #[test]
    fn a_leader_that_comes_goes_or_comes_again_is_news_for_everybody() {
        let led = |since: &str| Known { leader: Some(("a".to_owned(), Some(since.to_owned()))), ..Known::default() };
        for interest in [Interest::LEADER, Interest::FOLLOWER] {
            assert_eq!(news(&Known::default(), &led("1"), interest), ["s-leader"]);
            assert_eq!(news(&led("1"), &Known::default(), interest), ["s-leader"]);
            assert_eq!(news(&led("1"), &led("2"), interest), ["s-leader"]);
            assert!(news(&led("1"), &led("1"), interest).is_empty());
        }
    }

    fn object(name: &str, annotations: &[(&str, &str)]) -> Arc<Object> {
        let annotations: BTreeMap<_, _> = annotations.iter().copied().collect();
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name, "annotations": annotations}})).unwrap())
    }

    #[test]
    fn only_what_was_written_is_known_and_not_what_somebody_else_wrote_before_or_after_it() {
        // The response to our history write contains another client's configuration, which no load has shown.
        let mut known = Known::default();
        let answered = object("s-config", &[("config", "{}"), ("history", "[]")]);
        known.learn(&answered, &vec![("history", Some("[]".to_owned()))], &names());
        assert_eq!(known, Known::default());
        let seen = Known::of(&Content { config: Some(answered), ..Content::default() });
        assert_eq!(news(&known, &seen, Interest::LEADER), ["s-config"]);
        // The watch has told of another request since ours was answered.
        let (ours, theirs) = (object("s-failover", &[("member", "a")]), object("s-failover", &[("member", "b")]));
        known.learn(&ours, &vec![("leader", None), ("member", Some("a".to_owned())), ("scheduled_at", None)], &names());
        let seen = |failover: Arc<Object>| Known::of(&Content { failover: Some(failover), ..Content::default() });
        assert!(news(&known, &seen(ours), Interest::LEADER).is_empty());
        assert_eq!(news(&known, &seen(theirs), Interest::LEADER), ["s-failover"]);
    }

    #[test]
    fn a_lock_of_ours_is_known_as_it_was_written_and_a_status_says_nothing_of_it() {
        let lock = object("s-leader", &[("leader", "me"), ("acquireTime", "1"), ("optime", "7")]);
        let content = Content { leader: Some(Arc::clone(&lock)), holder: Some("me".to_owned()), ..Content::default() };
        let mut known = Known::default();
        known.learn(&lock, &vec![("optime", Some("7".to_owned())), ("slots", None)], &names());
        assert_eq!(news(&known, &Known::of(&content), Interest::FOLLOWER), ["s-leader"]);
        known.learn(&lock, &vec![("leader", Some("me".to_owned()))], &names());
        assert_eq!(known, Known::of(&content));
        // Released.
        let free = object("s-leader", &[("acquireTime", "1"), ("optime", "7")]);
        known.learn(&free, &vec![("leader", None)], &names());
        assert_eq!(known, Known::of(&Content { leader: Some(free), ..Content::default() }));
    }

    #[test]
    fn a_position_is_news_for_followers_only() {
        let at = |position: &str| Known { status: [Some(position.to_owned()), None, None], ..Known::default() };
        assert_eq!(news(&at("1"), &at("2"), Interest::FOLLOWER), ["s-leader"]);
        assert!(news(&at("1"), &at("2"), Interest::LEADER).is_empty());
    }

    #[test]
    fn members_are_news_when_they_appear_or_change_state_and_never_are_ourselves() {
        let (running, moved, stopped) = (r#"{"state":"running"}"#, r#"{"state":"running","xlog_location":5}"#, r#"{"state":"stopped"}"#);
        assert_eq!(news(&Known::default(), &member("b", running), Interest::LEADER), ["b"]);
        assert_eq!(news(&member("b", running), &member("b", stopped), Interest::LEADER), ["b"]);
        assert!(news(&member("b", running), &member("b", moved), Interest::LEADER).is_empty());
        let without_duty = r#"{"state":"running","tags":{"nosync":true}}"#;
        assert_eq!(news(&member("b", running), &member("b", without_duty), Interest::LEADER), ["b"]);
        assert!(news(&member("me", running), &member("me", stopped), Interest::LEADER).is_empty());
        let any = Interest { members: MemberInterest::Any, ..Interest::LEADER };
        assert_eq!(news(&member("b", running), &member("b", moved), any), ["b"]);
        assert_eq!(news(&member("b", running), &Known::default(), any), ["s-leader"]);
        assert!(news(&member("b", running), &Known::default(), Interest::LEADER).is_empty());
    }
}

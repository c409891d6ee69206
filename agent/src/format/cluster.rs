//! The body of `GET /cluster`, which `quoratectl list` also shows.

use std::collections::BTreeMap;
use std::ops::Not;

use dcs_core::codec::member_object;
use dcs_core::model::{ClusterView, Lsn, Member};
use ha_engine::endpoint::ConnUrl;
use ha_engine::settings::{GlobalConfig, SyncMode};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::lenient;
use super::status::Change;

/// The cluster-wide modes from the dynamic configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Modes {
    /// Maintenance mode.
    pub pause: bool,
    /// Whether and how commits wait for standbys.
    pub synchronous_mode: SyncMode,
    /// Whether this is a standby cluster.
    pub standby_cluster: bool,
}

impl From<&GlobalConfig> for Modes {
    fn from(config: &GlobalConfig) -> Self {
        Self { pause: config.pause, synchronous_mode: config.synchronous_mode, standby_cluster: config.standby_cluster.is_some() }
    }
}

impl Modes {
    /// Reads the modes from a dynamic configuration, even one with invalid timings.
    pub(crate) fn of_document(document: &Map<String, Value>) -> Self {
        let parse = |document: &Map<String, Value>| GlobalConfig::from_document(document).ok().map(|(config, _)| config);
        let config = parse(document).or_else(|| Some(parse(&Map::new())?.with_modes_of(document)));
        config.as_ref().map_or_else(Self::default, Self::from)
    }

    /// Reads the modes from `view`, or returns `last_known` if it has no readable configuration.
    pub(crate) fn of_view(view: &ClusterView, last_known: Self) -> Self {
        let document = view.config.as_ref().and_then(|config| config.data.as_ref());
        document.map_or(last_known, Self::of_document)
    }
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Cluster {
    /// The members, sorted by name.
    pub(crate) members: Vec<ListedMember>,
    #[serde(skip_serializing_if = "Not::not")]
    pub(crate) pause: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scheduled_switchover: Option<ScheduledSwitchover>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scope: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct ScheduledSwitchover {
    /// The time in ISO 8601.
    pub(crate) at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) from: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) to: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct ListedMember {
    pub(crate) name: String,
    pub(crate) role: &'static str,
    /// Empty if it is unknown.
    pub(crate) state: String,
    pub(crate) api_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) port: Option<u16>,
    #[serde(flatten)]
    pub(crate) published: Published,
    /// `None` for the leader.
    #[serde(flatten)]
    pub(crate) positions: Option<Positions>,
}

/// The fields that are copied from the member key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Published {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) site: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeline: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pending_restart: Option<bool>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) pending_restart_reason: BTreeMap<String, Change>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) scheduled_restart: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tags: Option<Map<String, Value>>,
}

/// A standby's WAL positions, each with its lag in bytes behind the leader's last known position.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Positions {
    pub(crate) receive_lag: OrUnknown<u64>,
    pub(crate) receive_lsn: OrUnknown<String>,
    pub(crate) replay_lag: OrUnknown<u64>,
    pub(crate) replay_lsn: OrUnknown<String>,
    /// The only position that old versions of Patroni publish.
    pub(crate) lag: OrUnknown<u64>,
    pub(crate) lsn: OrUnknown<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum OrUnknown<T> {
    Unknown,
    #[serde(untagged)]
    Known(T),
}

impl Cluster {
    /// Describes `view`, without the scope.
    pub(crate) fn of(view: &ClusterView, modes: Modes) -> Self {
        let mut members = Vec::from_iter(view.members.iter().map(|member| ListedMember::of(view, modes, member)));
        members.sort_by(|one, other| one.name.cmp(&other.name));
        Self { members, pause: modes.pause, scheduled_switchover: scheduled_switchover(view), scope: None }
    }
}

impl ListedMember {
    fn of(view: &ClusterView, modes: Modes, member: &Member) -> Self {
        let record = &member.record;
        let role = role(view, modes, member);
        let replication = record.replication_state.as_deref().filter(|state| role != "leader" && !state.is_empty());
        let url = record.conn_url.as_deref().and_then(ConnUrl::parse).filter(|url| !url.host.is_empty());
        let [(receive_lsn, receive_lag), (replay_lsn, replay_lag), (lsn, lag)] =
            [record.receive_lsn, record.replay_lsn, record.xlog_location].map(|position| position_and_lag(position, view.status.last_lsn));
        let is_standby = view.leader_name() != Some(&member.name);
        Self {
            name: member.name.to_string(),
            role,
            state: replication.or(record.state.as_deref()).unwrap_or_default().to_owned(),
            api_url: record.api_url.clone(),
            host: url.as_ref().map(|url| url.host.to_lowercase()),
            port: url.map(|url| url.port),
            published: lenient::read(member_object(record).into()).unwrap_or_default(),
            positions: is_standby.then_some(Positions { receive_lag, receive_lsn, replay_lag, replay_lsn, lag, lsn }),
        }
    }

    /// Whether the member holds the leader lock.
    pub(crate) const fn leads(&self) -> bool {
        self.positions.is_none()
    }

    pub(crate) fn address(&self) -> Option<(&str, u16)> {
        self.host.as_deref().zip(self.port)
    }

    /// Returns the upstream member that the tag `replicatefrom` names.
    pub(crate) fn replicate_from(&self) -> Option<&str> {
        self.published.tags.as_ref()?.get("replicatefrom")?.as_str()
    }
}

/// Returns the role that member lists show for `member`.
pub(crate) fn role(view: &ClusterView, modes: Modes, member: &Member) -> &'static str {
    if view.leader_name() == Some(&member.name) {
        return if modes.standby_cluster { "standby_leader" } else { "leader" };
    }
    match modes.synchronous_mode {
        SyncMode::On if view.sync.lists(&member.name) => "sync_standby",
        SyncMode::Quorum if view.sync.lists(&member.name) => "quorum_standby",
        SyncMode::Off | SyncMode::On | SyncMode::Quorum => "replica",
    }
}

/// Returns a WAL position and its lag in bytes behind the `cluster` position. Both are `unknown` if the position is missing or zero.
fn position_and_lag(position: Option<Lsn>, cluster: Lsn) -> (OrUnknown<String>, OrUnknown<u64>) {
    match position.filter(|position| !position.is_zero()) {
        Some(position) => (OrUnknown::Known(position.to_string()), OrUnknown::Known(cluster.saturating_sub(position))),
        None => (OrUnknown::Unknown, OrUnknown::Unknown),
    }
}

fn scheduled_switchover(view: &ClusterView) -> Option<ScheduledSwitchover> {
    let request = &view.failover.as_ref()?.request;
    let [from, to] = [&request.leader, &request.candidate].map(|name| name.as_ref().map(ToString::to_string));
    Some(ScheduledSwitchover { at: request.scheduled_at?.to_string(), from, to })
}

#[cfg(test)]
mod tests {
    use dcs_core::codec::{decode_member, parse_schedule};
    use dcs_core::model::{FailoverKey, FailoverRequest, Leader, MemberName, Revision, Status, SyncRecord, SyncState};
    use serde_json::json;

    use super::*;

    fn member(name: &str, value: &Value) -> Member {
        Member {
            name: name.into(),
            revision: Revision::from(1_u64),
            handle: None,
            record: decode_member(value.to_string().as_bytes()).value,
        }
    }

    /// Returns a cluster of three members: the leader `a`, the streaming standby `b`, and `c`, whose member key is empty.
    fn view() -> ClusterView {
        let a = json!({
            "conn_url": "postgres://10.0.0.1:5433/postgres", "api_url": "http://10.0.0.1:8008/patroni",
            "state": "running", "role": "primary", "version": "4.1.4", "timeline": 2, "xlog_location": 67_171_424,
            "pending_restart": true,
            "pending_restart_reason": {"max_connections": {"old_value": "100", "new_value": "200"}},
            "scheduled_restart": {"schedule": "2030-01-01T00:00:00+00:00", "postmaster_start_time": null},
        });
        let b = json!({
            "conn_url": "postgres://[fd00::B]:5432/postgres", "api_url": "http://10.0.0.2:8008/patroni",
            "state": "running", "role": "replica", "timeline": 2, "replication_state": "streaming",
            "xlog_location": 67_171_424, "receive_lsn": 67_171_424, "replay_lsn": 67_171_400,
            "tags": {"nofailover": true},
        });
        ClusterView {
            leader: Some(Leader { name: "a".into(), revision: Revision::from(1_u64), handle: None }),
            status: Status { last_lsn: Lsn(67_171_424), ..Status::default() },
            members: vec![member("c", &json!({})), member("b", &b), member("a", &a)],
            ..ClusterView::default()
        }
    }

    fn with_sync(mut view: ClusterView) -> ClusterView {
        let record = SyncRecord { leader: Some("a".into()), standbys: vec!["B".into()], quorum: 0 };
        view.sync = SyncState { record, ..SyncState::default() };
        view
    }

    fn roles(view: &ClusterView, modes: Modes) -> Vec<&'static str> {
        view.members.iter().rev().map(|member| role(view, modes, member)).collect()
    }

    /// Must hold: GET /cluster
    #[test]
    fn renders_leader_standby_and_empty_member() {
        insta::assert_json_snapshot!(json!(Cluster::of(&view(), Modes::default())));
    }

    /// Must hold: R4-3, GET /cluster
    #[test]
    fn leaderless_cluster_shows_position_of_every_member() {
        let view = ClusterView { leader: None, ..view() };
        let cluster = json!(Cluster::of(&view, Modes::default()));
        let members = cluster["members"].as_array().unwrap();
        let reported: Vec<_> = members.iter().map(|member| (&member["role"], &member["lsn"], &member["lag"])).collect();
        let (replica, at, unknown) = (&json!("replica"), &json!("0/400F460"), &json!("unknown"));
        assert_eq!(reported, [(replica, at, &json!(0)), (replica, at, &json!(0)), (replica, unknown, unknown)]);
    }

    #[test]
    fn standby_ahead_of_published_position_has_zero_lag() {
        assert_eq!(json!(position_and_lag(Some(Lsn(100)), Lsn(50))), json!(["0/64", 0]));
        assert_eq!(json!(position_and_lag(Some(Lsn(0x1_0000_0010)), Lsn(0x1_0000_0020))), json!(["1/10", 16]));
        assert_eq!(json!(position_and_lag(Some(Lsn::ZERO), Lsn(50))), json!(["unknown", "unknown"]));
    }

    #[test]
    fn roles_depend_on_sync_mode_and_standby_cluster() {
        let view = with_sync(view());
        let modes = |synchronous_mode, standby_cluster| Modes { pause: false, synchronous_mode, standby_cluster };
        assert_eq!(roles(&view, modes(SyncMode::Off, false)), ["leader", "replica", "replica"]);
        assert_eq!(roles(&view, modes(SyncMode::On, false)), ["leader", "sync_standby", "replica"]);
        assert_eq!(roles(&view, modes(SyncMode::Quorum, false)), ["leader", "quorum_standby", "replica"]);
        assert_eq!(roles(&view, modes(SyncMode::Off, true)), ["standby_leader", "replica", "replica"]);
    }

    #[test]
    fn standby_leader_shows_replication_state_unlike_leader() {
        let mut view = view();
        view.leader = Some(Leader { name: "b".into(), revision: Revision::from(1_u64), handle: None });
        let b = view.member(&MemberName::from("b")).unwrap();
        assert_eq!(ListedMember::of(&view, Modes::default(), b).state, "running");
        let modes = Modes { standby_cluster: true, ..Modes::default() };
        assert_eq!(ListedMember::of(&view, modes, b).state, "streaming");
    }

    #[test]
    fn pause_and_scheduled_switchover_are_reported() {
        let request = FailoverRequest {
            leader: Some("a".into()),
            candidate: Some("b".into()),
            scheduled_at: Some(parse_schedule("2030-01-01T10:00+02:00").unwrap()),
        };
        let key = |request| Some(FailoverKey { revision: Revision::from(1_u64), request });
        let view = ClusterView { failover: key(request.clone()), ..ClusterView::default() };
        let modes = Modes { pause: true, ..Modes::default() };
        assert_eq!(
            json!(Cluster::of(&view, modes)),
            json!({
                "members": [],
                "pause": true,
                "scheduled_switchover": {"at": "2030-01-01T10:00:00+02:00", "from": "a", "to": "b"},
            })
        );
        let now = key(FailoverRequest { scheduled_at: None, ..request });
        let view = ClusterView { failover: now, ..ClusterView::default() };
        assert_eq!(json!(Cluster::of(&view, Modes::default())), json!({"members": []}));
    }

    #[test]
    fn modes_are_read_despite_invalid_timings() {
        let document = json!({"ttl": "soon", "pause": true, "synchronous_mode": "quorum"});
        let modes = Modes::of_document(document.as_object().unwrap());
        assert_eq!(modes, Modes { pause: true, synchronous_mode: SyncMode::Quorum, standby_cluster: false });
        let last_known = Modes { pause: true, ..Modes::default() };
        assert_eq!(Modes::of_view(&ClusterView::default(), last_known), last_known);
    }
}

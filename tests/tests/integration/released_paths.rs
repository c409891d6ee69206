//! Imports the public items of the released commit df3a144 by their paths. The test is that this file compiles.
//!
//! Never remove a line: an item that moves keeps a re-export. `make test-compat` checks methods, fields and variants.

#![expect(unused_imports, reason = "resolving the imports is the test")]

use agent::cluster_json::{Modes as _, cluster_json as _, member_json as _, role as _};
use agent::config::yaml::{Document as _, SyntaxError as _, block as _, flow as _, parse as _};
use agent::config::{
    AgentSettings as _, BasicAuth as _, CONFIGURATION as _, ConfigError as _, Content as _, CtlSettings as _, DEFAULT_FORMAT as _,
    Entry as _, Environment as _, KeyError as _, KeyPlace as _, LocalConfig as _, LogField as _, LogFile as _, LogFormat as _,
    LogLevel as _, LogSettings as _, Mapping as _, Node as _, NotAnAddress as _, Origin as _, PREFIX as _, Place as _, Places as _,
    RestApiSettings as _, RestListen as _, RestTls as _, STORES as _, ServerTokens as _, Source as _, StoreSettings as _,
    ValidateOptions as _, VerifyClient as _, control_tool_level as _, deep_equal as _, generate_config as _, generate_sample_config as _,
    printed as _, split_host_port as _, url as _, validate as _, validate_config as _,
};
use agent::ctl::agents::{Agents as _, Answer as _, Unreachable as _, url as _};
use agent::ctl::arguments::{
    Command as _, Global as _, Invocation as _, Parsed as _, Role as _, Target as _, answer_to_a_variable as _, missing_cluster as _,
    program as _, tell_the_shell as _, unreadable_file as _,
};
use agent::ctl::commands as _;
use agent::ctl::commands::cluster_role::{Change as _, Options as _, Remote as _, run as _};
use agent::ctl::commands::dsn::{Options as _, run as _};
use agent::ctl::commands::edit_config::{Input as _, Options as _, Requested as _, run as _};
use agent::ctl::commands::failover::{Options as _, run as _};
use agent::ctl::commands::flush::{Options as _, What as _, run as _};
use agent::ctl::commands::history::{Options as _, run as _};
use agent::ctl::commands::list::{Options as _, run as _};
use agent::ctl::commands::pause::{Options as _, run as _};
use agent::ctl::commands::query::{Options as _, run as _};
use agent::ctl::commands::raft::{Options as _, Shown as _, run as _};
use agent::ctl::commands::reinit::{Options as _, run as _};
use agent::ctl::commands::reload::{Options as _, run as _};
use agent::ctl::commands::remove::{Options as _, run as _};
use agent::ctl::commands::restart::{Options as _, run as _};
use agent::ctl::commands::show_config::{Options as _, run as _};
use agent::ctl::commands::switchover::{Options as _, run as _};
use agent::ctl::commands::version::{Options as _, run as _};
use agent::ctl::commands::why::{Options as _, run as _};
use agent::ctl::context::{Cluster as _, Context as _, Stores as _};
use agent::ctl::databases::{Databases as _, Outcome as _, Question as _};
use agent::ctl::diff::{coloured as _, unified as _};
use agent::ctl::editor::{Edited as _, Programs as _};
use agent::ctl::failure::Failure as _;
use agent::ctl::groups::{FIRST as _, Groups as _, Part as _};
use agent::ctl::member_table::{Shown as _, render as _};
use agent::ctl::members::{
    Action as _, Wanted as _, confirm as _, first as _, leader as _, leader_first as _, names as _, of_role as _, of_role_anywhere as _,
    select as _,
};
use agent::ctl::output::{EmptyValues as _, Format as _, Listing as _};
use agent::ctl::prompt::{Answers as _, Console as _, StandardInput as _};
use agent::ctl::raft_nodes::{RaftNodes as _, Seen as _, View as _, configured as _, members as _, votes as _};
use agent::ctl::settings::{Settings as _, load as _, unusable as _};
use agent::ctl::summary::{
    Change as _, MemberSummary as _, Place as _, PlannedSwitchover as _, Positions as _, Summary as _, loop_wait as _, modes as _,
};
use agent::ctl::table::{Align as _, Column as _, Table as _};
use agent::ctl::time::{LocalTime as _, Spaced as _};
use agent::ctl::topology::arrange as _;
use agent::ctl::{execute as _, main as _};
use agent::first_process::{is_this as _, receive_signals as _, run_this_program_in_a_child as _};
use agent::for_the_shell::{ForTheShell as _, Section as _, called as _, version as _};
use agent::http_client::{BasicCredentials as _, HttpClientError as _, HttpClientSettings as _, endpoint_url as _, explain as _};
use agent::peers::HttpPeers as _;
use agent::python::{json as _, name_list as _, quoted as _, text as _};
use agent::raft_controller::{ControllerError as _, RaftController as _};
use agent::raft_json::{log_entries as _, status_json as _};
use agent::raft_recover::run as _;
use agent::rest::auth::{Access as _, Caller as _, Members as _};
use agent::rest::body::{MAX_BODY as _, Presence as _, read_object as _};
use agent::rest::cache::{Cache as _, Report as _, Status as _};
use agent::rest::dto::status_json as _;
use agent::rest::health::{Basic as _, Node as _, is_about_leadership as _, is_healthy as _, is_live as _, readiness as _};
use agent::rest::metrics::metrics_text as _;
use agent::rest::query::Query as _;
use agent::rest::reply::{Decoration as _, Reply as _};
use agent::rest::status::{Facts as _, SyncDuty as _, may_be_asked as _, received as _, standby as _};
use agent::rest::{RestError as _, RestServer as _, serve as _};
use agent::service_manager::{ready as _, reloading as _, stopping as _};
use agent::stores::{
    Access as _, Opened as _, RaftNode as _, available as _, check as _, open as _, open_for_control_tool as _, raft_config as _,
};
use agent::supervise::{Agent as _, StartError as _};
use agent::telemetry::log::{Log as _, LogHandle as _, LogLayer as _, LogStuck as _, LogUnavailable as _, QueueState as _};
use agent::telemetry::rolling::{FILE_NAME as _, RollingFile as _};
use agent::telemetry::{Log as _, LogHandle as _, LogLayer as _, LogStuck as _, LogUnavailable as _, QueueState as _};
use agent::{Agent as _, Command as _, Ended as _, EngineHandle as _, Environment as _, LocalConfig as _, StartError as _};
use dcs_consul::{Config as _, Consul as _, open as _};
use dcs_core::adapter::KeyValueDcs as _;
use dcs_core::answer::{TooLarge as _, extend as _};
use dcs_core::clock::{BootClock as _, Clock as _, Moment as _, TokioClock as _};
use dcs_core::codec::python::{number as _, quoted as _, text as _};
use dcs_core::codec::{
    Decoded as _, RawValue as _, ScheduleError as _, decode_config as _, decode_failover as _, decode_failsafe as _, decode_history as _,
    decode_member as _, decode_optime as _, decode_status as _, decode_sync as _, decode_view as _, encode_failover as _,
    encode_history_lines as _, encode_member as _, encode_status as _, encode_sync as _, member_object as _, merge_patch as _,
    parse_schedule as _, same_object as _, same_value as _,
};
use dcs_core::conformance::proxy::Proxy as _;
use dcs_core::conformance::{
    AsyncRevoke as _, Harness as _, InProcess as _, InVirtualTime as _, KeyValueOutside as _, Link as _, Need as _, NotOffered as _,
    Outside as _, Profile as _, Stage as _, Who as _, trials as _,
};
use dcs_core::election::{Election as _, Leadership as _, Lost as _, Observer as _, Seen as _};
use dcs_core::fault::{Call as _, Connection as _, Expected as _, Fault as _, FaultyStore as _, Odds as _, Plan as _};
use dcs_core::keys::{
    ClusterPath as _, DEFAULT_NAMESPACE as _, Key as _, SLOT_NAME_LENGTH as _, parse_group as _, slot_name_from_member as _,
};
use dcs_core::memory::{Client as _, MAX_VALUE as _, Server as _, State as _, handle_id as _};
use dcs_core::model::{
    ClusterView as _, Damage as _, DynamicConfig as _, FailoverKey as _, FailoverRequest as _, HandleId as _, History as _,
    HistoryLine as _, Leader as _, Lsn as _, Member as _, MemberName as _, MemberRecord as _, PendingRestart as _, Revision as _,
    Role as _, ScheduledTime as _, ServerState as _, Status as _, SyncRecord as _, SyncState as _, SystemId as _, Tags as _, Timeline as _,
    UnknownName as _,
};
use dcs_core::options::{OptionError as _, Options as _};
use dcs_core::own_writes::{OwnWrite as _, OwnWrites as _};
use dcs_core::tls::{
    ClientCertificates as _, ClientParts as _, ClientTls as _, ServerTls as _, TlsError as _, Verify as _, private_key as _,
    server_end_point as _,
};
use dcs_core::tries::{Jitter as _, Tries as _};
use dcs_core::{
    Acquisition as _, BootClock as _, BoxError as _, Capabilities as _, Change as _, ChangeKind as _, Changes as _, Clock as _,
    Consistency as _, Cursor as _, Dcs as _, Deadline as _, DeadlineExpired as _, Deletion as _, Entry as _, Error as _, ErrorKind as _,
    Expect as _, Fate as _, Grip as _, Handle as _, InitializeWrite as _, Interest as _, KeyValueStore as _, LeaderLease as _,
    LockAttempt as _, LockRenewal as _, MemberInterest as _, Moment as _, Renewal as _, Snapshot as _, Timing as _, TokioClock as _,
    Touched as _, Wake as _, WatchScope as _, Write as _, chain as _,
};
use dcs_etcd::v2::{Config as _, EtcdV2 as _};
use dcs_etcd::{Config as _, Etcd as _};
use dcs_kubernetes::{Config as _, Kubernetes as _, Who as _};
use dcs_raft::changes::ChangeLog as _;
use dcs_raft::cluster::{Cluster as _, ClusterError as _, Keys as _};
use dcs_raft::command::{
    Command as _, Condition as _, Done as _, Foundation as _, Member as _, MembershipChange as _, Operation as _, Record as _, Reply as _,
    StoredKey as _, Transaction as _,
};
use dcs_raft::config::Config as _;
use dcs_raft::embedded::{Node as _, NodeHandle as _, StartError as _};
use dcs_raft::identity::{ClusterId as _, NodeId as _, ProposalId as _};
use dcs_raft::message::{
    ChangedHow as _, ChangedKey as _, ChangedKeys as _, Configuration as _, Hello as _, Identity as _, LogEntry as _, PeerFrame as _,
    RaftMessage as _, Request as _, Response as _, SnapshotData as _, Welcome as _,
};
use dcs_raft::record::{RecordError as _, decode as _, encode as _};
use dcs_raft::recovery::{RecoveryError as _, Report as _, form_new_cluster as _, inspect as _};
use dcs_raft::replica::{Options as _, Outlet as _, Replica as _, ReplicaError as _};
use dcs_raft::state::{Applied as _, DecodeError as _, State as _};
use dcs_raft::status::{NodeRole as _, PeerStatus as _, Status as _};
use dcs_raft::storage::medium::{FILE_NAME as _, Fresh as _, Medium as _};
use dcs_raft::storage::memory::{Fault as _, MemoryDisk as _, MemoryStorage as _};
use dcs_raft::storage::sim::SimDisk as _;
use dcs_raft::storage::{
    Batch as _, BatchError as _, HardState as _, OpenError as _, RedbStorage as _, Remembered as _, Storage as _, WriteError as _,
};
use dcs_raft::store::{MAX_VALUE as _, RaftStore as _};
use dcs_raft::transport::{
    Accept as _, Address as _, ClientConnection as _, Introduction as _, Limits as _, LinkReport as _, LinkStatus as _, Listener as _,
    LocalNode as _, PeerLinks as _, RequestError as _, Security as _, SecurityError as _, SecuritySettings as _, TlsFiles as _,
    TransportError as _,
};
use dcs_raft::{Config as _, Node as _, NodeHandle as _, RaftStore as _, RemoteCluster as _, StartError as _};
use dcs_zookeeper::{Config as _, ZooKeeper as _};
use ha_engine::decide::action::{
    Answer as _, Answers as _, Ask as _, AtExit as _, Decision as _, DemoteKind as _, Effect as _, ExitReason as _, Reload as _,
    Severity as _, Step as _, SyncWrite as _, Task as _,
};
use ha_engine::decide::failsafe::exclusion::{
    Claimed as _, Exclusion as _, FailsafeCall as _, Promise as _, Request as _, Settled as _, Wanted as _,
};
use ha_engine::decide::failsafe::{Appeal as _, Extension as _, FailsafeMemory as _};
use ha_engine::decide::journal::{Candidate as _, Fact as _, Outcome as _, Record as _, Rule as _};
use ha_engine::decide::member::{COMPATIBLE_VERSION as _, Publication as _, published_schedule as _, record as _};
use ha_engine::decide::memory::{Critical as _, Memory as _, RefusedRewind as _, RewindState as _};
use ha_engine::decide::observation::{
    DataDir as _, Monitor as _, Observation as _, PeerAnswer as _, PeerStatus as _, PeerTarget as _, PendingRestarts as _, Postmaster as _,
    PrimaryMonitor as _, RewindPolicy as _, RunningTask as _, STREAMING as _, ServerObservation as _, SlotObservation as _,
    StandbyMonitor as _, StoreFailed as _, TaskKind as _, TransactionId as _, Upstream as _, WatchdogObservation as _,
};
use ha_engine::decide::restart::{ScheduledRestart as _, version_number as _};
use ha_engine::decide::slots::{
    LeaderLook as _, LeaderSlots as _, LogicalReport as _, LogicalSlot as _, LogicalWork as _, SlotDrop as _, SlotMemory as _,
    SlotPlan as _,
};
use ha_engine::decide::sync::SyncMemory as _;
use ha_engine::decide::sync::copies::Goal as _;
use ha_engine::decide::sync::names::{EVERYBODY as _, Kind as _, Names as _, StandbyNames as _, Unparsable as _, all_of as _, any_of as _};
use ha_engine::decide::sync::proven::Proof as _;
use ha_engine::decide::sync::sample::{CommitLevel as _, SyncSample as _, SyncWord as _, Walsender as _};
use ha_engine::decide::sync::watch::SyncWatch as _;
use ha_engine::decide::watchdog::{Attempt as _, Verdict as _, WatchdogPlan as _, description as _, judge as _};
use ha_engine::decide::{Now as _, decide as _};
use ha_engine::driver::{Ended as _, Engine as _, Parts as _};
use ha_engine::endpoint::ConnUrl as _;
use ha_engine::journal::{CAPACITY as _, Entry as _, Journal as _};
use ha_engine::ports::{
    CallbackEvent as _, CloneSource as _, ControlData as _, DivergenceFacts as _, FollowPlan as _, Hold as _, Inconclusive as _,
    KeptWal as _, LeaseGuard as _, LocalState as _, Namesake as _, NoLeaseGuard as _, OperationFailed as _, Peers as _, Postgres as _,
    PromoteOutcome as _, RecoveryDiff as _, RewindOutcome as _, ServerStatus as _, ShutdownPosition as _, SlotState as _,
    StartOutcome as _, StatusReport as _, StopEvent as _, StopHook as _, StopMode as _, StopOutcome as _, StopRequest as _, WalToKeep as _,
    Watchdog as _, WatchdogError as _, WatchdogInfo as _,
};
use ha_engine::postgres::LocalPostgres as _;
use ha_engine::postgres::cluster_wide::{CLUSTER_WIDE as _, ClusterWide as _, find as _};
use ha_engine::postgres::inquiry::{Answer as _, Inquiry as _, Kind as _, Login as _, Refusal as _};
use ha_engine::postgres::lease_guard::{GuardProcess as _, ROLE as _, Relief as _, run as _};
use ha_engine::postgres::survey::{Survey as _, SurveyError as _, connection_keywords as _, is_known_to as _, survey as _};
use ha_engine::postgres::umask::{inherited as _, restrict as _};
use ha_engine::postgres::value::{
    NotAPort as _, bool_word as _, configured_equal as _, guc_text as _, human as _, parse_int as _, parse_real as _, settings_equal as _,
    split_host_port as _,
};
use ha_engine::postgres::words::{Unbalanced as _, split as _, unquote as _};
use ha_engine::settings::values::{bool_word as _, int as _, is_set as _, real as _, switch as _, text as _};
use ha_engine::settings::{
    Authentication as _, BinaryNames as _, BootstrapMethod as _, BootstrapSettings as _, BootstrapUser as _, CommandLine as _,
    CommandOption as _, Credentials as _, EffectiveSettings as _, GlobalConfig as _, InCode as _, LeaseGuardMode as _, NotACommand as _,
    PostgresSettings as _, ReplicaMethod as _, Secret as _, ServerAddress as _, SettingsError as _, SettingsSource as _,
    StandbyCluster as _, SyncMode as _, UnusableDocument as _, WatchdogDriver as _, WatchdogMode as _, WatchdogSettings as _,
};
use ha_engine::timings::{Histogram as _, Timings as _};
use ha_engine::watchdog::MachineWatchdog as _;
use ha_engine::{
    Cancel as _, CancelSource as _, Command as _, EngineGone as _, EngineHandle as _, NoWord as _, RestartAnswer as _, RestartRequest as _,
    Snapshot as _,
};

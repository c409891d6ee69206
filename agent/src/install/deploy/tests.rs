use std::collections::BTreeSet;

use serde_json::json;

use super::live::{Node, Purpose};
use super::plan::Presence;
use super::*;
use crate::install::apply::Report;
use crate::install::init::tests::init;

const THREE: &str = "--node n1=192.0.2.1 --node n2=192.0.2.2 --node n3=192.0.2.3";

/// A description, and a model of its hosts and cluster.
struct Fixture {
    description: Description,
    observed: Observed,
    _out: tempfile::TempDir,
}

/// Builds a healthy cluster of these `members` with n1 as its leader, and then applies `change` to its description.
async fn fixture(members: &str, change: &str) -> Fixture {
    let out = tempfile::tempdir().unwrap();
    let path = out.path().to_str().unwrap();
    init(out.path(), &format!("main {members}")).await.unwrap();
    let mut description = Description::open(path).unwrap();
    let config = json!({"synchronous_mode": "quorum", "synchronous_node_count": description.cluster.synchronous_count()});
    let mut live = Live { leader: Some("n1".to_owned()), config, ..Live::default() };
    description.cluster.members.iter().for_each(|member| live.assume_joined(&description.cluster, member));
    description.finish().unwrap();
    drop(description);

    init(out.path(), format!("main {change}").trim()).await.unwrap();
    let description = Description::open(path).unwrap();
    let (mut hosts, leaving) = hosts::assume(&description.cluster, Some(&live));
    hosts.values_mut().for_each(|host| host.changes_parameters = false);
    Fixture { description, observed: Observed { hosts, leaving, leaving_retention: Retentions::new(), live: Ok(live) }, _out: out }
}

fn members(count: u8) -> String {
    Vec::from_iter((1..=count).map(|n| format!("--node n{n}=192.0.2.{n}"))).join(" ")
}

impl Fixture {
    fn live(&mut self) -> &mut Live {
        self.observed.live.as_mut().unwrap()
    }

    fn host(&mut self, name: &str) -> &mut Report {
        self.observed.hosts.get_mut(name).unwrap()
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.live().nodes.get_mut(name).unwrap()
    }

    /// Simulates a power failure of the host `192.0.2.{host}`, including any resulting failover.
    fn fail_host(&mut self, host: u8) {
        let address = format!("192.0.2.{host}");
        let cluster = self.description.cluster.clone();
        for member in cluster.members.iter().chain(&cluster.pending.leaving).filter(|member| member.host == address) {
            self.live().assume_stopped(&cluster, member);
        }
        for (_, presence) in self.observed.leaving.iter_mut().filter(|(member, _)| member.host == address) {
            *presence = Presence::Unknown("down".to_owned());
        }
    }

    /// Summarizes the planned steps that change members or the dynamic configuration, or returns the planner's error.
    fn summary(&self) -> String {
        let plan = match plan::plan(&self.description, &self.observed) {
            Ok(plan) => plan,
            Err(error) => return error.to_string(),
        };
        let label = |step: &Step| match step {
            Step::Install(member) => Some(format!("start {}", member.name)),
            Step::Restart(member) => Some(format!("restart {}", member.name)),
            Step::Stop(member) => Some(format!("stop {}", member.name)),
            Step::RemoveVoter(member) => Some(format!("remove {}", member.name)),
            Step::Configure(key, value) => Some(format!("{}={}", key.rsplit(['.', '_']).next()?, ha_engine::settings::values::text(value))),
            Step::SetPasswords | Step::RestartServers | Step::Backup | Step::PlanAgain => Some(format!("{step:?}")),
            _ => None,
        };
        Vec::from_iter(plan.steps.iter().filter_map(label)).join(", ")
    }

    /// Executes a step in the model, and asserts that a Raft majority and a primary remain.
    fn execute(&mut self, step: &Step) {
        let cluster = self.description.cluster.clone();
        match step {
            Step::Apply(member) => self.host(&member.name).changes.clear(),
            Step::Install(member) => {
                *self.host(&member.name) = Report { is_running: true, ..Report::default() };
                self.live().assume_joined(&cluster, member);
            }
            Step::Release(member, Purpose::Leave) if self.live().is_led_by(&cluster, member) => {
                self.live().assume_stopped(&cluster, member);
                self.live().assume_joined(&cluster, member);
            }
            Step::Stop(member) => {
                assert!(!self.live().is_led_by(&cluster, member), "the primary must not be stopped");
                self.live().assume_stopped(&cluster, member);
                self.observed.leaving.iter_mut().filter(|(old, _)| old == member).for_each(|(_, presence)| *presence = Presence::Absent);
            }
            Step::RemoveVoter(member) => drop(self.live().peers.remove(&cluster.raft_address(member))),
            Step::Configure(key, value) => self.live().config[key] = value.clone(),
            _ => {}
        }
        let live = self.live();
        assert!(
            2 * live.peers.values().filter(|peer| peer.responds).count() > live.voters() && live.primary().is_some(),
            "{step}: {live:?}"
        );
    }
}

#[tokio::test]
async fn members_join_before_others_leave() {
    for (count, change, lost, expected) in [
        (3, "", None, ""),
        (3, "--node n4=192.0.2.4", None, "start n4"),
        (3, "--node n4=192.0.2.4 --node n5=192.0.2.5", None, "count=2, start n4, start n5"),
        (3, "--remove n1 --node n4=192.0.2.4", None, "start n4, stop n1, remove n1"),
        (3, "--remove n1 --node n4=192.0.2.4", Some(1), "start n4, remove n1"),
        (3, "--replace n1=192.0.2.4", None, "stop n1, remove n1, start n1"),
        (3, "--replace n2=192.0.2.2", None, "stop n2, start n2"),
        (3, "--remove n1 --remove n2", None, "stop n1, remove n1, remove n2, stop n2"),
        (3, "--remove n2 --remove n3", Some(3), "remove n3, remove n2, stop n2"),
        (1, "--remove n1 --node n2=192.0.2.2", None, "start n2, remove n1, stop n1"),
        (4, "--remove n4 --node n6=192.0.2.6", None, "count=2, start n6, stop n4, remove n4, count=1"),
        (5, "--replace n5=192.0.2.6", None, "stop n5, remove n5, start n5"),
        (5, "--remove n5", None, "stop n5, remove n5, count=1"),
        (
            3,
            "--remove n1 --remove n2 --remove n3 --node n4=192.0.2.4",
            None,
            "start n4, stop n1, remove n1, stop n2, remove n2, remove n3, stop n3",
        ),
    ] {
        let mut fixture = fixture(&members(count), change).await;
        lost.into_iter().for_each(|host| fixture.fail_host(host));
        assert_eq!(fixture.summary(), expected, "{change}");

        // After an interruption at any step, the next plan consists of the remaining steps.
        let mut rest = Vec::from_iter(expected.split(", ").filter(|label| !label.is_empty()));
        for step in plan::plan(&fixture.description, &fixture.observed).unwrap().steps {
            fixture.execute(&step);
            if matches!(step, Step::Install(_) | Step::Stop(_) | Step::RemoveVoter(_) | Step::Configure(..)) {
                rest.remove(0);
            }
            assert_eq!(fixture.summary(), rest.join(", "), "{change}, after: {step}");
        }
    }
}

#[tokio::test]
async fn unsafe_change_is_refused_before_its_first_step() {
    type Fault = fn(&mut Fixture);
    let cases: [(&str, Fault, &str); 12] = [
        ("--remove n2", |fixture| fixture.fail_host(3), "only 1 of Raft's 3 voters"),
        ("--replace n2=192.0.2.4", |fixture| fixture.fail_host(3), "only 1 of Raft's 3 voters"),
        ("--remove n1", |fixture| fixture.live().nodes.values_mut().for_each(|node| node.is_streaming = false), "no standby can take over"),
        ("--remove n1 --remove n2", |fixture| fixture.node("n3").is_streaming = false, "cannot stop n2"),
        ("--remove n2 --remove n3", |fixture| fixture.live().config["synchronous_mode_strict"] = true.into(), "synchronous_mode_strict"),
        ("--remove n2", |fixture| fixture.live().leader = None, "no running primary"),
        ("--remove n2", |fixture| fixture.live().config["pause"] = true.into(), "maintenance mode"),
        ("--remove n2", |fixture| fixture.observed.leaving[0].1 = Presence::Unknown("no route".to_owned()), "still runs"),
        ("--remove n2", |fixture| fixture.observed.live = Err("timeout".to_owned()), "cannot read the cluster"),
        (
            "--backup-repo /mnt/b",
            |fixture| fixture.live().config["postgresql"]["parameters"]["archive_command"] = "x".into(),
            "archive_command",
        ),
        ("--node n4=192.0.2.4", |fixture| (fixture.host("n1").version, fixture.host("n4").version) = (Some(18), Some(17)), "PostgreSQL 17"),
        (
            "--node n4=192.0.2.4",
            |fixture| fixture.host("n1").local_settings = vec![("pgbackrest.conf".to_owned(), "global.repo1-cipher-pass".to_owned())],
            "n4 would lack that",
        ),
    ];
    for (change, fault, expected) in cases {
        let mut fixture = fixture(THREE, change).await;
        assert!(plan::plan(&fixture.description, &fixture.observed).is_ok(), "{change}: {}", fixture.summary());
        fault(&mut fixture);
        assert!(fixture.summary().contains(expected), "{change}: {}", fixture.summary());
    }
}

#[tokio::test]
async fn primary_at_custom_address_needs_successor_to_leave() {
    let mut fixture = fixture(THREE, "--remove n1").await;
    fixture.node("n1").address = "behind.nat:8008".to_owned();
    fixture.live().nodes.values_mut().for_each(|node| node.is_streaming = false);
    assert!(fixture.summary().contains("no standby can take over"));
}

#[tokio::test]
async fn only_new_members_start_and_only_leaving_ones_stop() {
    let mut fixture = fixture(THREE, "--renew").await;
    fixture.fail_host(3);
    fixture.host("n3").is_running = false;
    fixture.live().nodes.insert("other".to_owned(), Node::default());
    assert_eq!(fixture.summary(), "");
    let plan = plan::plan(&fixture.description, &fixture.observed).unwrap();
    assert!(plan.remarks.concat().contains("n3 is stopped") && plan.remarks.concat().contains("other is not in"), "{plan:?}");
    assert_eq!(plan.steps.iter().filter(|step| matches!(step, Step::Apply(_))).count(), 3);

    // A single empty host joins again. If all hosts are empty, the cluster is lost.
    fixture.host("n3").is_new = true;
    assert_eq!(fixture.summary(), "start n3");
    fixture.observed.hosts.values_mut().for_each(|host| host.is_new = true);
    fixture.observed.live = Err("no member is running".to_owned());
    assert!(fixture.summary().contains("would create an empty database"));
}

#[tokio::test]
async fn credentials_and_addresses_deploy_to_unreadable_cluster() {
    for (change, with_view, without) in [
        ("--renew", "", "PlanAgain"),
        ("--rotate-passwords", "SetPasswords", "SetPasswords, PlanAgain"),
        ("--renew --node n2=192.0.2.9", "restart n2", "restart n2, PlanAgain"),
    ] {
        let mut fixture = fixture(THREE, change).await;
        assert_eq!(fixture.summary(), with_view);
        fixture.observed.live = Err("certificate expired".to_owned());
        assert_eq!(fixture.summary(), without);
    }
    let mut moved = fixture(THREE, "--renew --node n2=192.0.2.9").await;
    moved.fail_host(3);
    assert!(moved.summary().contains("cannot stop n2"));
}

#[tokio::test]
async fn servers_restart_only_for_managed_parameters() {
    for (parameter, expected) in [("shared_buffers", ""), ("listen_addresses", "RestartServers")] {
        let mut fixture = fixture(THREE, "").await;
        fixture.node("n2").pending = BTreeSet::from([parameter.to_owned()]);
        assert_eq!(fixture.summary(), expected);
    }
    assert_eq!(fixture(THREE, "--backup-repo /mnt/b").await.summary(), "days=7, RestartServers, schedule=0 2 * * *, Backup");
    let large = fixture(&members(8), "--router r=192.0.2.8 --node n9=192.0.2.9").await;
    assert_eq!(large.summary(), "senders=18, slots=18, RestartServers, count=4, start n9, start r");
}

#[tokio::test]
async fn custom_synchronous_node_count_is_kept() {
    let mut fixture = fixture(&members(5), "--remove n5").await;
    fixture.live().config["synchronous_node_count"] = 3.into();
    assert_eq!(fixture.summary(), "stop n5, remove n5");
}

#[tokio::test]
async fn printed_steps_are_single_commands_without_secrets() {
    let fixture = fixture(THREE, "--remove n1 --node n4=2001:db8::4 --database app").await;
    let cluster = &fixture.description.cluster;
    for step in plan::plan(&fixture.description, &fixture.observed).unwrap().steps {
        for Instruction { command, .. } in step.instructions(cluster, "/it's") {
            assert!(!command.contains(['\n', ';', '|']) && !command.contains("sed") && !command.contains("SCRAM"), "{command}");
            let Some((_, name)) = command.split_once(" --step ") else { continue };
            assert_eq!(Step::parse(name, cluster).unwrap(), step);
        }
    }
}

#[tokio::test]
async fn resumed_creation_never_creates_second_database() {
    let out = tempfile::tempdir().unwrap();
    init(out.path(), &format!("main {THREE}")).await.unwrap();
    let description = Description::open(out.path().to_str().unwrap()).unwrap();
    let (hosts, leaving) = hosts::assume(&description.cluster, None);
    let mut fixture = Fixture {
        description,
        observed: Observed { hosts, leaving, leaving_retention: Retentions::new(), live: Err("down".to_owned()) },
        _out: out,
    };
    *fixture.host("n3") = Report::default();
    assert_eq!(fixture.summary(), "start n1, start n2");
    fixture.host("n3").version = Some(17);
    assert!(fixture.summary().contains("cannot read the cluster"));
}

#[tokio::test]
async fn only_new_critical_findings_fail_deployment() {
    use crate::control::Severity::{Critical, Warning};

    let (three, one) = (fixture(THREE, "").await, fixture(&members(1), "").await);
    let [none, missing] = [Critical.finding("failover.none", "", ""), Warning.finding("member.missing", "", "")];
    assert!(execute::is_new_problem(&none, &[], &three.description.cluster));
    assert!(!execute::is_new_problem(&none, &[], &one.description.cluster));
    assert!(!execute::is_new_problem(&none, std::slice::from_ref(&none), &three.description.cluster));
    assert!(!execute::is_new_problem(&missing, &[], &three.description.cluster));
}

#[tokio::test]
async fn removal_can_be_cancelled_until_it_starts() {
    for (has_begun, expected) in [(false, ""), (true, "stop n2, start n2")] {
        let Fixture { mut description, observed, _out: out } = fixture(THREE, "--remove n2").await;
        let steps = plan::plan(&description, &observed).unwrap().steps;
        description.begin_removal(steps.iter().take_while(|step| has_begun || !matches!(step, Step::Stop(_)))).unwrap();
        drop(description);
        init(out.path(), "main --node n2=192.0.2.2").await.unwrap();

        let description = Description::open(out.path().to_str().unwrap()).unwrap();
        let (mut hosts, leaving) = hosts::assume(&description.cluster, observed.live.as_ref().ok());
        hosts.values_mut().for_each(|host| host.changes_parameters = false);
        assert_eq!(Fixture { description, observed: Observed { hosts, leaving, ..observed }, _out: out }.summary(), expected);
    }
}

#[tokio::test]
async fn cluster_gets_longest_retention_of_any_host() {
    use crate::install::bundle::pgbackrest::Retention::{Count, Days, Forever};
    // Each row has the retention on the hosts of the leaving n1 and of n2, the cluster's retention, and the expected result.
    for (n1_retention, n2_retention, cluster_retention, expected) in [
        (Some(Days(30)), Some(Days(7)), None, Ok(Some("30"))),
        (Some(Days(7)), Some(Forever), None, Ok(Some("36500"))),
        (None, Some(Count), None, Err("keeps a number of backups")),
        (None, Some(Count), Some(14), Ok(None)),
        (None, None, None, Ok(None)),
    ] {
        let mut fixture = fixture(&format!("{THREE} --backup-repo /mnt/b"), "--remove n1").await;
        fixture.host("n2").retention = n2_retention;
        fixture.observed.leaving_retention.extend(n1_retention.map(|retention| ("n1".to_owned(), retention)));
        fixture.live().config["quorate"]["backup_retention_days"] = json!(cluster_retention);
        match (plan::plan(&fixture.description, &fixture.observed), expected) {
            (Ok(plan), Ok(days)) => {
                let first = days.map(|days| Step::Configure("quorate.backup_retention_days".to_owned(), days.parse().unwrap()));
                assert_eq!(plan.steps.first().filter(|step| matches!(step, Step::Configure(..))), first.as_ref());
            }
            (Err(error), Err(message)) => assert!(error.to_string().contains(message), "{error}"),
            (plan, _) => panic!("{n1_retention:?}, {n2_retention:?}: {plan:?}"),
        }
    }
}

#[tokio::test]
async fn missed_responses_during_clone_do_not_count_as_failures() {
    let mut fixture = fixture(THREE, "").await;
    let idle = fixture.live().clone();
    fixture.node("n2").is_working = true;
    let cloning = fixture.live().clone();
    fixture.live().nodes.remove("n2");
    let silent = fixture.live().clone();
    for (interruption, keeps_failing) in [(&silent, false), (&idle, true)] {
        let mut progress = progress::Progress::default();
        for _ in 0..100 {
            assert!(progress.observe(&cloning, "n2"));
            assert!(!progress.observe(interruption, "n2"));
        }
        assert_eq!(progress.keeps_failing(), keeps_failing);
    }
}

#[tokio::test]
async fn connection_settings_follow_ttl_without_redeployment() {
    let mut fixture = fixture(THREE, "").await;
    let description = &mut fixture.description;
    for (config, has_changed, milliseconds) in [
        (json!({"ttl": 10}), false, 5000),
        (json!({"ttl": "40"}), true, 20_000),
        (json!({}), false, 20_000),
        (json!({"loop_wait": 2}), true, 15_000),
        (json!({"ttl": 10}), true, 5000),
    ] {
        assert_eq!(description.follow_ttl(&config).unwrap(), has_changed, "{config}");
        let variables = description.directory.read("connection.env").unwrap();
        assert!(variables.contains(&format!("tcp_user_timeout={milliseconds} ")), "{config}: {variables}");
        assert!(description.cluster.pending.is_empty());
    }
}

#[tokio::test]
async fn only_new_client_networks_get_access_rules() {
    let mut fixture = fixture(&format!("{THREE} --client-network 10.1.0.0/16"), "--client-network 10.2.0.0/16").await;
    for (rule, is_reported) in [("hostssl all all 10.1.0.0/16 scram-sha-256", false), ("local all all peer", true)] {
        fixture.live().config["postgresql"] = json!({"pg_hba": [rule]});
        let plan = plan::plan(&fixture.description, &fixture.observed).unwrap();
        assert_eq!(Vec::from_iter(plan.steps.iter().filter(|step| matches!(step, Step::Admit(_)))), [&Step::Admit("10.2.0.0/16".into())]);
        assert_eq!(plan.remarks.iter().any(|remark| remark.contains("admit=10.1.0.0/16")), is_reported, "{:?}", plan.remarks);
    }
}

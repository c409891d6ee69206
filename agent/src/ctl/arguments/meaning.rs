//! Converts the parsed arguments to command options, and fills in defaults.

use std::time::Duration;

use clap::ValueEnum;

use super::{Command, Extras, Job, Request};
use crate::console::failure::Failure;
use crate::control::{OperationRequest, RecoveryTarget};
use crate::ctl::commands::{
    backup, check, cluster_role, dsn, edit_config, failover, flush, history, list, operation, pause, query, reinit, reload, remove,
    restart, show_config, switchover, upgrade_agent, version, why,
};
use crate::ctl::render::output::Format;
use crate::ctl::syntax::operation::{TypedBackup, TypedOperation, TypedRestore, TypedUpgradePostgres};
use crate::ctl::syntax::{
    OnClusters, OptionalCluster, RequiredCluster, Typed, TypedCommand, TypedDemoteCluster, TypedEditConfig, TypedFlush, TypedFormat,
    TypedPause, TypedQuery, TypedRestart, TypedUpgradeAgent, Watch, usage,
};
use crate::ctl::target::{Global, Target};

impl TypedBackup {
    fn into_job(self) -> Job {
        let action = match self {
            Self { list: true, format, .. } => backup::Action::List(format.into()),
            Self { expire: true, force, .. } => backup::Action::Expire { force },
            _ => backup::Action::Take,
        };
        Job::Backup(Target { cluster: self.cluster, ..Target::default() }, action)
    }
}

impl From<TypedFormat> for Format {
    fn from(format: TypedFormat) -> Self {
        match format {
            TypedFormat::Pretty => Self::Pretty,
            TypedFormat::Tsv => Self::Tsv,
            TypedFormat::Json => Self::Json,
            TypedFormat::Yaml | TypedFormat::Yml => Self::Yaml,
        }
    }
}

impl Watch {
    /// The repeat interval. As in `patronictl`, zero disables repeating and a negative value repeats immediately.
    fn interval(&self) -> Option<Duration> {
        const OFTEN: Duration = Duration::from_secs(2);
        let chosen = self.watch.filter(|seconds| *seconds != 0.0);
        match chosen {
            Some(seconds) => Some(Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)),
            None => self.often.then_some(OFTEN),
        }
    }
}

impl OptionalCluster {
    fn target(self) -> Target {
        Target { cluster: self.cluster, group: self.group.group, group_from_configuration: false }
    }

    fn target_in_configured_group(self) -> Target {
        Target { group_from_configuration: true, ..self.target() }
    }
}

impl RequiredCluster {
    fn target(self) -> Target {
        Target { cluster: Some(self.cluster), group: self.group.group, group_from_configuration: false }
    }
}

impl Typed {
    /// Converts the parsed arguments to a command.
    pub(in crate::ctl::arguments) fn meaning(self, program: &str) -> Result<Request, Failure> {
        let job = match self.command {
            TypedCommand::OnClusters(command) => command.meaning(program)?,
            TypedCommand::ForTheShell(wanted) => return Ok(Request::ForTheShell(wanted)),
        };
        let global = Global { config_file: self.config_file, dcs_url: self.dcs_url, insecure: self.insecure };
        Ok(Request::Run { global, is_strict: self.strict, job: Box::new(job) })
    }
}

impl OnClusters {
    fn extras(&self) -> Extras {
        let site = match self {
            Self::List(typed) => typed.site.clone(),
            Self::Switchover(typed) => typed.site.clone(),
            Self::Failover(typed) => typed.site.clone(),
            _ => None,
        };
        Extras {
            site: site.filter(|site| !site.is_empty()),
            dry_run: matches!(self, Self::EditConfig(typed) if typed.dry_run),
            wait: matches!(self, Self::Reload(typed) if typed.wait),
        }
    }

    fn meaning(self, program: &str) -> Result<Job, Failure> {
        let extras = self.extras();
        let command = match self {
            Self::Backup(typed) => return Ok(typed.into_job()),
            Self::Check(typed) => {
                let target = typed.cluster.target_in_configured_group();
                return Ok(Job::Check(check::Options { target, json: typed.format == "json", certificates: Vec::new() }));
            }
            Self::Start(typed) => return Ok(Job::Start(typed.cluster.target())),
            Self::Stop(typed) => return Ok(Job::Stop { target: typed.cluster.target(), force: typed.force.force }),
            Self::UpgradeAgent(TypedUpgradeAgent { cluster, members, force }) => {
                return Ok(Job::UpgradeAgent(upgrade_agent::Options { target: cluster.target(), members, force: force.force }));
            }
            Self::UpgradePostgres(TypedUpgradePostgres { to, keep, go_back, common }) => {
                let request = to.map(|to| OperationRequest::upgrade(to, keep.as_deref())).or(go_back.then(OperationRequest::go_back));
                return common.job(program, false, request, "'--to'");
            }
            Self::Restore(TypedRestore { to_time, to_lsn, to_name, rehearse, common }) => {
                let target = to_time.map(RecoveryTarget::Time).or(to_lsn.map(RecoveryTarget::Lsn)).or(to_name.map(RecoveryTarget::Name));
                let request = target.map(OperationRequest::restore).or(rehearse.then(OperationRequest::rehearse));
                return common.job(program, true, request, "'--to-time', '--to-lsn', '--to-name' or '--rehearse'");
            }
            Self::Restart(typed) if typed.rolling => return Ok(Job::RollingRestart(typed.options())),
            Self::DemoteCluster(typed) => Command::ClusterRole(typed.options()),
            Self::PromoteCluster(typed) => Command::ClusterRole(cluster_role::Options {
                target: Target { cluster: typed.cluster, ..Target::default() },
                change: cluster_role::Change::Promote,
                force: typed.force.force,
            }),
            Self::List(typed) => Command::List(list::Options {
                clusters: typed.clusters,
                group: typed.group.group,
                extended: typed.extended,
                timestamp: typed.timestamp,
                format: typed.format.format.into(),
                every: typed.watch.interval(),
            }),
            Self::Topology(typed) => Command::List(list::Options {
                clusters: typed.clusters,
                group: typed.group.group,
                extended: false,
                timestamp: false,
                format: Format::Topology,
                every: typed.watch.interval(),
            }),
            Self::Switchover(typed) => Command::Switchover(switchover::Options {
                target: typed.cluster.target(),
                leader: typed.leader,
                candidate: typed.candidate,
                scheduled: typed.scheduled,
                force: typed.force.force,
            }),
            Self::Failover(typed) => Command::Failover(failover::Options {
                target: typed.cluster.target(),
                candidate: typed.candidate,
                force: typed.force.force,
            }),
            Self::Restart(typed) => Command::Restart(typed.options()),
            Self::Reload(typed) => Command::Reload(reload::Options {
                target: typed.cluster.target(),
                members: typed.members,
                role: typed.role,
                force: typed.force.force,
            }),
            #[cfg(feature = "raft")]
            Self::Raft(typed) => return typed.job(program),
            Self::Reinit(typed) => Command::Reinit(reinit::Options {
                target: typed.cluster.target(),
                members: typed.members,
                force: typed.force.force,
                from_leader: typed.from_leader,
                wait: typed.wait,
            }),
            Self::Pause(typed) => Command::Pause(typed.options(true)),
            Self::Resume(typed) => Command::Pause(typed.options(false)),
            Self::History(typed) => Command::History(history::Options {
                target: typed.cluster.target_in_configured_group(),
                format: typed.format.format.into(),
            }),
            Self::ShowConfig(cluster) => Command::ShowConfig(show_config::Options { target: cluster.target_in_configured_group() }),
            Self::EditConfig(typed) => Command::EditConfig(typed.options()),
            Self::Version(typed) => Command::Version(version::Options {
                program: program.to_owned(),
                cluster: typed.cluster,
                group: typed.group.group,
                members: typed.members,
            }),
            Self::Flush(typed) => Command::Flush(typed.options(program)?),
            Self::Remove(typed) => Command::Remove(remove::Options { target: typed.cluster.target(), format: typed.format.format.into() }),
            Self::Why(typed) => Command::Why(why::Options {
                target: typed.cluster.target_in_configured_group(),
                since: typed.since,
                members: typed.member,
                limit: typed.limit,
                format: typed.format.format.into(),
            }),
            Self::Query(typed) => Command::Query(typed.options()),
            Self::Dsn(typed) => Command::Dsn(dsn::Options { target: typed.cluster.target(), role: typed.role, member: typed.member }),
        };
        Ok(Job::Command(command, extras))
    }
}

impl TypedOperation {
    /// `required` names the options that make a `request`.
    fn job(self, program: &str, is_restore: bool, request: Option<OperationRequest>, required: &str) -> Result<Job, Failure> {
        let (target, is_complete) = (Target { cluster: Some(self.cluster), ..Target::default() }, request.is_some() || self.abort);
        let request = request.filter(|_| !self.abort);
        let job = Job::Operation(operation::Options { target, is_restore, request, check: self.check, force: self.force.force });
        if is_complete { Ok(job) } else { Err(usage::of_command(program, job.name(), format!("Missing option {required}."))) }
    }
}

impl TypedDemoteCluster {
    fn options(self) -> cluster_role::Options {
        let Self { cluster, host, port, restore_command, primary_slot_name, force } = self;
        cluster_role::Options {
            target: Target { cluster, ..Target::default() },
            change: cluster_role::Change::Demote(cluster_role::Remote { host, port, restore_command, primary_slot_name }),
            force: force.force,
        }
    }
}

impl TypedRestart {
    fn options(self) -> restart::Options {
        let Self { cluster, members, role, any, scheduled, pg_version, pending, timeout, force, .. } = self;
        restart::Options { target: cluster.target(), members, role, any, scheduled, pg_version, pending, timeout, force: force.force }
    }
}

impl TypedPause {
    fn options(self, pause: bool) -> pause::Options {
        pause::Options { target: self.cluster.target_in_configured_group(), pause, wait: self.wait }
    }
}

impl TypedQuery {
    fn options(self) -> query::Options {
        query::Options {
            target: self.cluster.target(),
            command: self.command,
            file: self.file,
            role: self.role,
            member: self.member,
            username: self.username.filter(|name| !name.is_empty()),
            dbname: self.dbname.filter(|name| !name.is_empty()),
            password: self.password,
            // Any format name is accepted; an unknown one prints nothing.
            format: TypedFormat::from_str(&self.format, false).ok().map(Format::from),
            delimiter: self.delimiter,
            every: self.watch.interval(),
        }
    }
}

impl TypedEditConfig {
    fn options(self) -> edit_config::Options {
        edit_config::Options {
            target: self.cluster.target_in_configured_group(),
            quiet: self.quiet,
            force: self.force.force,
            requested: edit_config::Requested {
                replace: self.replace.map(edit_config::Input::named),
                apply: self.apply.map(edit_config::Input::named),
                assignments: self
                    .set
                    .into_iter()
                    .chain(self.pg.iter().map(|pair| format!("postgresql.parameters.{}", pair.trim_start())))
                    .collect(),
            },
        }
    }
}

impl TypedFlush {
    fn options(self, program: &str) -> Result<flush::Options, Failure> {
        let mut members = self.members_and_target;
        let word = members.pop().unwrap_or_default();
        let what = flush::What::from_word(&word).ok_or_else(|| {
            usage::of_command(
                program,
                "flush",
                format!("Invalid value for '{{restart|switchover}}': '{word}' is not one of 'restart', 'switchover'."),
            )
        })?;
        Ok(flush::Options { target: self.cluster.target(), members, what, role: self.role, force: self.force.force })
    }
}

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
use crate::ctl::syntax::operation::{BackupArgs, OperationArgs, RestoreArgs, UpgradePostgresArgs};
use crate::ctl::syntax::{
    Cli, DemoteClusterArgs, EditConfigArgs, FlushArgs, FormatArg, OnClusters, OptionalCluster, PauseArgs, QueryArgs, RequiredCluster,
    RestartArgs, TopLevelCommand, UpgradeAgentArgs, Watch, usage,
};
use crate::ctl::target::{Global, Target};

impl BackupArgs {
    fn into_job(self) -> Job {
        let action = match self {
            Self { list: true, format, .. } => backup::Action::List(format.into()),
            Self { expire: true, force, .. } => backup::Action::Expire { force },
            _ => backup::Action::Take,
        };
        Job::Backup(Target { cluster: self.cluster, ..Target::default() }, action)
    }
}

impl From<FormatArg> for Format {
    fn from(format: FormatArg) -> Self {
        match format {
            FormatArg::Pretty => Self::Pretty,
            FormatArg::Tsv => Self::Tsv,
            FormatArg::Json => Self::Json,
            FormatArg::Yaml | FormatArg::Yml => Self::Yaml,
        }
    }
}

impl Watch {
    /// Returns the repeat interval. As in `patronictl`, zero disables repeating and a negative value repeats immediately.
    fn interval(&self) -> Option<Duration> {
        const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);
        let chosen = self.watch.filter(|seconds| *seconds != 0.0);
        match chosen {
            Some(seconds) => Some(Duration::try_from_secs_f64(seconds.max(0.0)).unwrap_or(Duration::MAX)),
            None => self.often.then_some(DEFAULT_INTERVAL),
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

impl Cli {
    /// Converts the parsed arguments to a command.
    pub(in crate::ctl::arguments) fn into_request(self, program: &str) -> Result<Request, Failure> {
        let job = match self.command {
            TopLevelCommand::OnClusters(command) => command.into_job(program)?,
            TopLevelCommand::ForTheShell(wanted) => return Ok(Request::ShellSupport(wanted)),
        };
        let global = Global { config_file: self.config_file, dcs_url: self.dcs_url, insecure: self.insecure };
        Ok(Request::Run { global, is_strict: self.strict, job: Box::new(job) })
    }
}

impl OnClusters {
    fn extras(&self) -> Extras {
        let site = match self {
            Self::List(args) => args.site.clone(),
            Self::Switchover(args) => args.site.clone(),
            Self::Failover(args) => args.site.clone(),
            _ => None,
        };
        Extras {
            site: site.filter(|site| !site.is_empty()),
            dry_run: matches!(self, Self::EditConfig(args) if args.dry_run),
            wait: matches!(self, Self::Reload(args) if args.wait),
        }
    }

    fn into_job(self, program: &str) -> Result<Job, Failure> {
        let extras = self.extras();
        let command = match self {
            Self::Backup(args) => return Ok(args.into_job()),
            Self::Check(args) => {
                let target = args.cluster.target_in_configured_group();
                return Ok(Job::Check(check::Options { target, json: args.format == "json", certificates: Vec::new() }));
            }
            Self::Start(args) => return Ok(Job::Start(args.cluster.target())),
            Self::Stop(args) => return Ok(Job::Stop { target: args.cluster.target(), force: args.force.force }),
            Self::UpgradeAgent(UpgradeAgentArgs { cluster, members, force }) => {
                return Ok(Job::UpgradeAgent(upgrade_agent::Options { target: cluster.target(), members, force: force.force }));
            }
            Self::UpgradePostgres(UpgradePostgresArgs { to, keep, go_back, common }) => {
                let request = to.map(|to| OperationRequest::upgrade(to, keep.as_deref())).or(go_back.then(OperationRequest::go_back));
                return common.job(program, false, request, "'--to'");
            }
            Self::Restore(RestoreArgs { to_time, to_lsn, to_name, rehearse, common }) => {
                let target = to_time.map(RecoveryTarget::Time).or(to_lsn.map(RecoveryTarget::Lsn)).or(to_name.map(RecoveryTarget::Name));
                let request = target.map(OperationRequest::restore).or(rehearse.then(OperationRequest::rehearse));
                return common.job(program, true, request, "'--to-time', '--to-lsn', '--to-name' or '--rehearse'");
            }
            Self::Restart(args) if args.rolling => return Ok(Job::RollingRestart(args.options())),
            Self::DemoteCluster(args) => Command::ClusterRole(args.options()),
            Self::PromoteCluster(args) => Command::ClusterRole(cluster_role::Options {
                target: Target { cluster: args.cluster, ..Target::default() },
                change: cluster_role::Change::Promote,
                force: args.force.force,
            }),
            Self::List(args) => Command::List(list::Options {
                clusters: args.clusters,
                group: args.group.group,
                extended: args.extended,
                timestamp: args.timestamp,
                format: args.format.format.into(),
                every: args.watch.interval(),
            }),
            Self::Topology(args) => Command::List(list::Options {
                clusters: args.clusters,
                group: args.group.group,
                extended: false,
                timestamp: false,
                format: Format::Topology,
                every: args.watch.interval(),
            }),
            Self::Switchover(args) => Command::Switchover(switchover::Options {
                target: args.cluster.target(),
                leader: args.leader,
                candidate: args.candidate,
                scheduled: args.scheduled,
                force: args.force.force,
            }),
            Self::Failover(args) => {
                Command::Failover(failover::Options { target: args.cluster.target(), candidate: args.candidate, force: args.force.force })
            }
            Self::Restart(args) => Command::Restart(args.options()),
            Self::Reload(args) => Command::Reload(reload::Options {
                target: args.cluster.target(),
                members: args.members,
                role: args.role,
                force: args.force.force,
            }),
            #[cfg(feature = "raft")]
            Self::Raft(args) => return args.job(program),
            Self::Reinit(args) => Command::Reinit(reinit::Options {
                target: args.cluster.target(),
                members: args.members,
                force: args.force.force,
                from_leader: args.from_leader,
                wait: args.wait,
            }),
            Self::Pause(args) => Command::Pause(args.options(true)),
            Self::Resume(args) => Command::Pause(args.options(false)),
            Self::History(args) => {
                Command::History(history::Options { target: args.cluster.target_in_configured_group(), format: args.format.format.into() })
            }
            Self::ShowConfig(cluster) => Command::ShowConfig(show_config::Options { target: cluster.target_in_configured_group() }),
            Self::EditConfig(args) => Command::EditConfig(args.options()),
            Self::Version(args) => Command::Version(version::Options {
                program: program.to_owned(),
                cluster: args.cluster,
                group: args.group.group,
                members: args.members,
            }),
            Self::Flush(args) => Command::Flush(args.options(program)?),
            Self::Remove(args) => Command::Remove(remove::Options { target: args.cluster.target(), format: args.format.format.into() }),
            Self::Why(args) => Command::Why(why::Options {
                target: args.cluster.target_in_configured_group(),
                since: args.since,
                members: args.member,
                limit: args.limit,
                format: args.format.format.into(),
            }),
            Self::Query(args) => Command::Query(args.options()),
            Self::Dsn(args) => Command::Dsn(dsn::Options { target: args.cluster.target(), role: args.role, member: args.member }),
        };
        Ok(Job::Command(command, extras))
    }
}

impl OperationArgs {
    /// Builds the job. Without a `request` or `--abort`, returns a usage error that names the `required` options.
    fn job(self, program: &str, is_restore: bool, request: Option<OperationRequest>, required: &str) -> Result<Job, Failure> {
        let (target, is_complete) = (Target { cluster: Some(self.cluster), ..Target::default() }, request.is_some() || self.abort);
        let request = request.filter(|_| !self.abort);
        let job = Job::Operation(operation::Options { target, is_restore, request, check: self.check, force: self.force.force });
        if is_complete { Ok(job) } else { Err(usage::of_command(program, job.name(), format!("Missing option {required}."))) }
    }
}

impl DemoteClusterArgs {
    fn options(self) -> cluster_role::Options {
        let Self { cluster, host, port, restore_command, primary_slot_name, force } = self;
        cluster_role::Options {
            target: Target { cluster, ..Target::default() },
            change: cluster_role::Change::Demote(cluster_role::Remote { host, port, restore_command, primary_slot_name }),
            force: force.force,
        }
    }
}

impl RestartArgs {
    fn options(self) -> restart::Options {
        let Self { cluster, members, role, any, scheduled, pg_version, pending, timeout, force, .. } = self;
        restart::Options { target: cluster.target(), members, role, any, scheduled, pg_version, pending, timeout, force: force.force }
    }
}

impl PauseArgs {
    fn options(self, pause: bool) -> pause::Options {
        pause::Options { target: self.cluster.target_in_configured_group(), pause, wait: self.wait }
    }
}

impl QueryArgs {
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
            format: FormatArg::from_str(&self.format, false).ok().map(Format::from),
            delimiter: self.delimiter,
            every: self.watch.interval(),
        }
    }
}

impl EditConfigArgs {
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

impl FlushArgs {
    fn options(self, program: &str) -> Result<flush::Options, Failure> {
        let mut members = self.members_and_target;
        let last_argument = members.pop().unwrap_or_default();
        let what = flush::What::from_word(&last_argument).ok_or_else(|| {
            usage::of_command(
                program,
                "flush",
                format!("Invalid value for '{{restart|switchover}}': '{last_argument}' is not one of 'restart', 'switchover'."),
            )
        })?;
        Ok(flush::Options { target: self.cluster.target(), members, what, role: self.role, force: self.force.force })
    }
}

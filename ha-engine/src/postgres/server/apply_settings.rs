//! Applies new settings to a running server.

use std::sync::Arc;
use std::time::Duration;

use dcs_core::Deadline;
use dcs_core::model::{Role, ServerState};

use crate::postgres::client::connection::{SqlError, literal, text_array};
use crate::postgres::config::gucs;
use crate::postgres::config::parameters::{self, Parameters, SyncNames};
use crate::postgres::config::recovery::Recovery;
use crate::postgres::config::reload::{self, Change, PendingRow, ReloadPlan};
use crate::postgres::config::report::Line;
use crate::postgres::{LocalPostgres, locked};
use crate::settings::{EffectiveSettings, SyncMode, by_role, cluster_wide};
use crate::types::observation::PendingRestarts;

/// The timeout of each query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The longest wait for the server's processes to reload the configuration.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the time at which the backend last loaded its configuration.
const CONF_LOAD_TIME_SQL: &str = "SELECT pg_catalog.pg_conf_load_time()";

/// The parameters that set the server's address. A change takes effect only after a restart.
const ADDRESS_PARAMETERS: [&str; 3] = ["listen_addresses", "port", "unix_socket_directories"];

/// Parameters that only the agent controls. A running server's values are ignored.
const AGENT_PARAMETERS: [&str; 3] = ["cluster_name", "listen_addresses", "port"];

impl LocalPostgres {
    /// Applies `settings`. Returns `false`, without writing anything, if an adopted server's parameters cannot be read yet. Later attempts
    /// use the new settings, which may contain a new password.
    pub(crate) async fn adopt_settings(&self, settings: Arc<EffectiveSettings>, force_reload: bool) -> bool {
        let former = self.settings();
        *locked(&self.configured) = Arc::clone(&settings);
        let settings = by_role::resolve(&settings, self.role());
        if let Err(error) = self.ensure_parameters_loaded().await {
            tracing::warn!("still cannot read the parameters of the already running server: {error}");
            *locked(&self.settings) = settings;
            return false;
        }
        let substitutes_changed = self.vet(&settings).await;
        // Separate statements: both lock the cached state.
        let major = self.cached().major;
        let mut assembled = parameters::assemble(&settings, major, &self.sync_names(&settings));
        assembled.parameters.substitute(&self.cached().substitutes);
        let custom = self.cached().stage.is_custom();
        let running = self.server_state() == ServerState::Running && !custom;
        let plan = if running {
            match self.plan_reload(&former, &settings, assembled.parameters.clone()).await {
                Ok(plan) => plan,
                Err(error) => {
                    tracing::warn!("the running server's parameters could not be compared, and all of them are written: {error}");
                    self.plan_without_comparison(assembled.parameters)
                }
            }
        } else {
            ReloadPlan { parameters: assembled.parameters, ..ReloadPlan::default() }
        };
        plan.lines.iter().for_each(Line::emit);
        *locked(&self.settings) = Arc::clone(&settings);
        let mut plan = plan;
        plan.conf_changed |= former.manages_standby_slots() != settings.manages_standby_slots();
        plan.conf_changed |= substitutes_changed;
        plan.hba_changed |= substitutes_changed;
        plan.ident_changed |= substitutes_changed;
        plan.hosts_changed |= former.postgresql.pg_hosts() != settings.postgresql.pg_hosts();
        // `synchronous_standby_names` may have changed during the query.
        self.sync_names(&settings).apply(&mut plan.parameters, &settings.postgresql);
        {
            let mut cached = self.cached();
            plan.parameters.substitute(&cached.substitutes);
            (cached.parameters, cached.recovery_conf) = (plan.parameters.clone(), assembled.recovery_conf);
            // The `postgres` binary may have changed.
            cached.rewind_program = None;
        }
        if !plan.address_pending {
            self.resolve_addresses();
        }
        if custom {
            tracing::info!("Skipping PostgreSQL configuration update while in custom bootstrap.");
            return true;
        }
        if self.has_unread_parameters().await {
            return false;
        }
        let is_version_known = self.cached().major.is_some();
        if !is_version_known || !(running || force_reload) {
            // No data directory or no running server: the next start writes everything.
            return true;
        }
        self.write_and_reload(&plan, force_reload).await;
        true
    }

    /// Switches to the settings of the current role, without touching the files. Returns the settings for all roles.
    pub(crate) async fn switch_to_role_settings(&self) -> Arc<EffectiveSettings> {
        let configured = Arc::clone(&locked(&self.configured));
        let settings = by_role::resolve(&configured, self.role());
        let former = std::mem::replace(&mut *locked(&self.settings), Arc::clone(&settings));
        if self.vet(&settings).await || former.postgresql.parameters != settings.postgresql.parameters {
            let names = self.cached().parameters.get(SyncNames::PARAMETER).map(str::to_owned);
            self.assemble_parameters();
            if let Some(names) = names.filter(|_| settings.global.synchronous_mode != SyncMode::Off) {
                self.cached().parameters.insert(SyncNames::PARAMETER, names);
            }
        }
        configured
    }

    async fn plan_reload(&self, former: &EffectiveSettings, settings: &EffectiveSettings, new: Parameters) -> Result<ReloadPlan, SqlError> {
        let old = self.cached().parameters.clone();
        let names = reload::names_to_query(&old, &new);
        let rows = if names.is_empty() { Vec::new() } else { self.setting_rows(&names, Deadline::after(QUERY_TIMEOUT)).await? };
        let (former, settings) = (&former.postgresql, &settings.postgresql);
        Ok(reload::plan(&Change {
            old: &old,
            new: &new,
            rows: &rows,
            use_unix_socket: settings.use_unix_socket,
            hba: (former.pg_hba.as_deref(), settings.pg_hba.as_deref()),
            ident: (former.pg_ident.as_deref(), settings.pg_ident.as_deref()),
            paths: &crate::postgres::config::files::Paths::new(settings),
        }))
    }

    /// Returns the plan for a server whose values cannot be read: write every file and let the server find the changes. Otherwise a new
    /// `pg_hba.conf` line would be missed until the next start.
    fn plan_without_comparison(&self, parameters: Parameters) -> ReloadPlan {
        let pending = self.state.borrow().pending_restart.clone();
        let former = self.cached().parameters.clone();
        let address_pending = ADDRESS_PARAMETERS.iter().any(|name| former.get(name) != parameters.get(name));
        ReloadPlan {
            parameters,
            conf_changed: true,
            hba_changed: true,
            ident_changed: true,
            hosts_changed: true,
            address_pending,
            pending,
            lines: Vec::new(),
        }
    }

    /// Writes the changed files, reloads the server, and publishes the parameters that are pending a restart.
    async fn write_and_reload(&self, plan: &ReloadPlan, force: bool) {
        let log_failure = |file: &str, error: std::io::Error| tracing::error!("{file} could not be written: {error}");
        if (plan.conf_changed || force)
            && let Err(error) = self.write_postgresql_conf(None).await
        {
            log_failure("postgresql.conf", error);
        }
        if (plan.hba_changed || force)
            && let Err(error) = self.write_hba().await
        {
            log_failure("pg_hba.conf", error);
        }
        if (plan.ident_changed || force)
            && let Err(error) = self.write_ident().await
        {
            log_failure("pg_ident.conf", error);
        }
        if (plan.hosts_changed || force)
            && let Err(error) = self.write_hosts().await
        {
            log_failure("pg_hosts.conf", error);
        }
        let mut pending = plan.pending.clone();
        if force || plan.conf_changed || plan.hba_changed || plan.ident_changed || plan.hosts_changed {
            tracing::info!("Reloading PostgreSQL configuration.");
            let before = self.loaded_at().await;
            self.reload_server(true).await;
            if self.server_state() == ServerState::Running {
                self.wait_for_reload(before).await;
                match self.pending_after_reload(&pending).await {
                    Ok(found) => pending = found,
                    Err(error) => tracing::warn!("Exception '{error}' when running query"),
                }
            }
        } else {
            tracing::info!("No PostgreSQL configuration items changed, nothing to reload.");
        }
        self.state.send_if_modified(|local| {
            let changed = local.pending_restart != pending;
            local.pending_restart = pending;
            changed
        });
    }

    async fn loaded_at(&self) -> Option<String> {
        if self.server_state() != ServerState::Running {
            return None;
        }
        let (rows, _) = self.heartbeat.query(&self.target(), CONF_LOAD_TIME_SQL, Deadline::after(QUERY_TIMEOUT)).await.ok()?;
        rows.first()?.text(0).map(str::to_owned)
    }

    /// Waits until the agent's backend has reloaded the configuration. Each process reloads independently.
    async fn wait_for_reload(&self, before: Option<String>) {
        let limit = Deadline::after(RELOAD_TIMEOUT);
        while !limit.has_passed() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            let now = self.loaded_at().await;
            if now.is_some() && now != before {
                return;
            }
        }
    }

    /// Returns the parameters that the server reports as pending a restart.
    async fn pending_after_reload(&self, planned: &PendingRestarts) -> Result<PendingRestarts, SqlError> {
        let sql = format!(
            "SELECT name, pg_catalog.current_setting(name), unit, vartype FROM pg_catalog.pg_settings \
             WHERE pending_restart AND pg_catalog.lower(name) <> ALL({})",
            text_array(reload::skipped_names())
        );
        let (rows, _) = self.heartbeat.query(&self.target(), &sql, Deadline::after(QUERY_TIMEOUT)).await?;
        let mut found = Vec::new();
        for row in &rows {
            let text = |column| row.text(column).unwrap_or_default().to_owned();
            let name = text(0);
            let new_value = self.configured_value(&name).await;
            found.push(PendingRow { name, current: text(1), unit: row.text(2).map(str::to_owned), vartype: text(3), new_value });
        }
        let (pending, line) = reload::after_reload(&found, planned);
        line.iter().for_each(Line::emit);
        Ok(pending)
    }

    /// Whether an adopted server runs with values that a rewrite of its files would lose.
    pub(crate) async fn has_unread_parameters(&self) -> bool {
        let unread = self.cached().parameters_unread;
        unread && self.postmaster().await.is_some()
    }

    /// Reads an adopted server's parameters if that has not succeeded yet. Writing its files first would lose them.
    pub(crate) async fn ensure_parameters_loaded(&self) -> Result<(), SqlError> {
        let unread = self.server_state() == ServerState::Running && self.cached().parameters_unread;
        if unread { self.load_running_parameters(self.role(), Deadline::after(QUERY_TIMEOUT)).await } else { Ok(()) }
    }

    /// Adopts the values of a running server, so that only differences count as changes and a rewrite of its files preserves them.
    pub(crate) async fn load_running_parameters(&self, role: Role, deadline: Deadline) -> Result<(), SqlError> {
        let cluster_wide = cluster_wide::CLUSTER_WIDE.iter().map(|parameter| parameter.name);
        let sql = format!(
            "SELECT name, pg_catalog.current_setting(name) FROM pg_catalog.pg_settings \
             WHERE (source IN ('command line', 'environment variable') OR sourcefile = {} \
             OR pg_catalog.lower(name) = ANY({})) AND pg_catalog.lower(name) <> ALL({})",
            literal(&self.paths().postgresql_conf.to_string_lossy()),
            text_array(cluster_wide),
            text_array(AGENT_PARAMETERS),
        );
        let (rows, _) = self.heartbeat.query(&self.target(), &sql, deadline).await?;
        let pairs: Vec<(&str, &str)> = rows.iter().filter_map(|row| Some((row.text(0)?, row.text(1).unwrap_or_default()))).collect();
        let (recovery, server): (Vec<_>, Vec<_>) = pairs.into_iter().partition(|(name, _)| gucs::is_recovery(name));
        let has_pinned_wal = self.has_pinned_wal().await;
        let mut cached = self.cached();
        let agent_values: Vec<(String, String)> =
            AGENT_PARAMETERS.iter().filter_map(|name| Some(((*name).to_owned(), cached.parameters.get(name)?.to_owned()))).collect();
        let mut parameters: Parameters = server.into_iter().collect();
        for (name, value) in agent_values {
            parameters.insert(name, value);
        }
        if has_pinned_wal {
            // The previous agent has overridden `wal_recycle` temporarily, so keep the configured value.
            parameters.set("wal_recycle", cached.parameters.get("wal_recycle"));
        }
        cached.parameters = parameters;
        cached.parameters_unread = false;
        if role != Role::Primary {
            cached.recovery = Some(Recovery::adopted(recovery));
        }
        Ok(())
    }
}

//! Changes the configuration of a running server, and confirms that the change is in effect.
//!
//! A reload is asynchronous: each server process applies it in its own time. Failover safety depends on knowing when a
//! new *synchronous set* (the standbys in `synchronous_standby_names`) applies, and when clients are rejected.
//!
//! `reconfigure` writes the files, signals the postmaster, and polls through the *control session*, the agent's
//! persistent SQL connection to the server, until the new values show. The configuration is then recorded as
//! *confirmed* for that postmaster's PID, so that a repeated call needs no reload. See also "Reload confirmation" in
//! `docs/safety.md`.
//!
//! During a failover, a server is *detached*: it has no upstream, and an *unsatisfiable* `synchronous_standby_names`,
//! which no standby can meet. It then confirms and acknowledges no commit.

mod alter_system;
mod wal_senders;

use crate::configuration::ManagedSetting;
use crate::configuration::conf_state::ConfirmedConf;
use crate::configuration::conf_text::{quote_name, sql_literal};
use crate::configuration::owned_settings::{CLIENTS_PARAMETER, same_value};
use crate::processes::postmaster::Postmaster;
use crate::server::clients::PreviousAccess;
use crate::sql::session::Session;
use crate::{Instance, PgError, Reloader, ServerChecks, ServerConf};
use agent_core::cluster::SyncRule;
use agent_core::readiness::Problem;
use agent_ports::trace::Traced;
use nix::sys::signal::Signal;
use pg_client::{Row, RowError};
use pg_formats::Lsn;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// How long a server may take to apply a reload.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait before checking the configuration for errors. Most reloads finish long before.
const CHECK_CONFIG_AFTER: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(1);
const SQL_TIMEOUT: Duration = Duration::from_secs(5);
const VERIFY_TIMEOUT: Duration = Duration::from_secs(10);
const POSTMASTER_TIMEOUT: Duration = Duration::from_secs(30);
/// Selects the processes that must reload first: the control session's backend and, in recovery, the startup process.
const RELOAD_FIRST: &str = "SELECT pg_backend_pid() UNION ALL \
    SELECT pid FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup' AND pg_is_in_recovery()";

/// The settings that may change while the server runs. `CLIENTS_PARAMETER` is a placeholder with no effect: a session
/// that sees its new value proves that the `pg_hba.conf` entries written with it are loaded.
const DYNAMIC_PARAMETERS: [&str; 7] = [
    CLIENTS_PARAMETER,
    "primary_conninfo",
    "restore_command",
    "primary_slot_name",
    "synchronous_standby_names",
    "max_slot_wal_keep_size",
    "restart_after_crash",
];

/// Whether a reload follows a change of the configuration files.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Files {
    Changed,
    Unchanged,
}

/// The attempt to repair a configuration that is slow to take effect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repair {
    NotTried,
    NothingFound,
    /// A file has changed, and the postmaster must handle another signal.
    Reloaded,
}

impl Reloader<'_> {
    /// Writes the configuration, reloads the server, and waits until the change is in effect. Returns whether anything
    /// changed. Without a running server, it only writes the files.
    ///
    /// The change is in effect once the control session sees it and, if the synchronous set changed, every WAL sender
    /// does. This needs no new login.
    ///
    /// # Errors
    ///
    /// Fails if that takes more than a few seconds. The files are written and the server is signaled, so another call
    /// can confirm the change.
    pub async fn reconfigure(self, conf: &ServerConf) -> Result<bool, PgError> {
        let Some(postmaster) = self.instance.process().current() else {
            let conf = conf.clone();
            return self
                .instance
                .run_blocking(move |instance| instance.config_files().write_configuration(&conf))
                .await;
        };
        let fast_path_applied = self.admit_waiting_clients(conf, &postmaster).await?;
        let wanted = conf.clone();
        let changed = self
            .instance
            .run_blocking(move |instance| instance.config_files().write_configuration_unsynced(&wanted))
            .detail("write the configuration")
            .await?;
        // Skip the reload if no file changed and this postmaster has already confirmed the same configuration.
        let confirmed = self
            .instance
            .conf_state()
            .confirmed()
            .filter(|confirmed| confirmed.postmaster == postmaster.pid);
        let is_confirmed = confirmed.as_ref().is_some_and(|it| it.conf == *conf);
        if !changed && is_confirmed {
            return Ok(fast_path_applied);
        }
        // When a detached server is promoted or gets an upstream, the directory needs no fsync. A power loss would only
        // restore the detached configuration, which is safe.
        let ends_detachment =
            confirmed.as_ref().is_some_and(|it| is_detached(&it.conf)) && !is_detached(conf);
        let flush = move |instance: &Instance| match ends_detachment {
            true => instance.config_files().flush_settings_content(),
            false => instance.config_files().flush_configuration(),
        };
        let files = if changed { Files::Changed } else { Files::Unchanged };
        // Flush the files to disk while the server reloads.
        let (flushed, applied) = tokio::join!(
            self.instance
                .run_blocking(flush)
                .detail("flush the configuration"),
            self.reload_and_confirm(conf, &postmaster, files, confirmed)
                .detail("reload")
        );
        applied?;
        flushed.map(|()| changed)
    }

    /// Applies the last configuration again, with the current certificate. A stopped server gets that at its start.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::reconfigure`].
    pub async fn reapply(self) -> Result<(), PgError> {
        match (
            self.instance.conf_state().last_conf(),
            self.instance.process().current(),
        ) {
            (Some(conf), Some(_)) => self.reconfigure(&conf).await.map(drop),
            _ => Ok(()),
        }
    }

    /// A fast path for accepting clients again, if that is the only change in `conf`. It writes only the small
    /// files that decide whether clients are accepted, before the other files are compared, and returns whether it
    /// applied. Rejecting clients has no such fast path, because it depends on the entries in `pg_hba.conf`.
    async fn admit_waiting_clients(
        self,
        conf: &ServerConf,
        postmaster: &Postmaster,
    ) -> Result<bool, PgError> {
        let confirmed = self.instance.conf_state().confirmed().filter(|confirmed| {
            confirmed.postmaster == postmaster.pid && differs_only_in_admission(&confirmed.conf, conf)
        });
        // The fast path is only for a primary (no `upstream`) whose confirmed configuration is `conf` with clients
        // refused.
        if conf.refuse_clients || conf.upstream.is_some() || confirmed.is_none() {
            return Ok(false);
        }
        let wanted = conf.clone();
        self.instance
            .run_blocking(move |instance| instance.config_files().write_admission_files(&wanted))
            .detail("write the admission")
            .await?;
        self.reload_and_confirm(conf, postmaster, Files::Changed, confirmed)
            .detail("reload")
            .await?;
        Ok(true)
    }

    /// Reloads the server and confirms that `conf` is in effect. After a change, it also checks the entries of
    /// `pg_hba.conf`. `confirmed` is the previously confirmed configuration.
    async fn reload_and_confirm(
        self,
        conf: &ServerConf,
        postmaster: &Postmaster,
        files: Files,
        confirmed: Option<ConfirmedConf>,
    ) -> Result<(), PgError> {
        // No configuration counts as confirmed until every step below has succeeded.
        self.instance.conf_state().set_confirmed(None);
        let wanted = self.settings_to_confirm(conf);
        // The reload must not depend on this, because it may reject clients or disconnect a standby.
        if let Err(error) = self.revert_alter_system(&wanted).await {
            tracing::warn!(%error, "could not revert an ALTER SYSTEM change before the reload");
        }
        postmaster.signal(Signal::SIGHUP)?;
        let priority_pids: Vec<i32> = self
            .instance
            .control_queries()
            .control_values("reload the configuration", RELOAD_FIRST, SQL_TIMEOUT)
            .await?;
        let previous_access = previous_access(confirmed.as_ref(), conf);
        let previous_standby_names = confirmed.map(|confirmed| confirmed.conf.synchronous_standby_names);
        let may_acknowledge_commits =
            could_acknowledge_commits(&priority_pids, previous_standby_names.as_ref());
        // If safety depends on the reload, wait until the postmaster has signaled all its children. Otherwise it is
        // enough to signal the processes of `RELOAD_FIRST` directly.
        if may_acknowledge_commits || conf.refuse_clients {
            self.wait_for_postmaster().await?;
        } else {
            self.instance
                .process()
                .signal_children(&priority_pids, Signal::SIGHUP);
        }
        self.wait_until_in_effect(conf, &wanted).await?;
        // Invalidate the cached list of settings that need a restart.
        self.instance.memory().settings_changed();
        if files == Files::Changed {
            self.disable_invalid_hba_entries(conf).await?;
        }
        if conf.refuse_clients {
            self.instance
                .clients()
                .terminate_clients(previous_access)
                .detail("terminate the clients")
                .await?;
        }
        // If the synchronous set has changed, the WAL senders must have applied it too, because they release commits.
        let changes_synchronous_set =
            previous_standby_names.as_ref() != Some(&conf.synchronous_standby_names);
        if may_acknowledge_commits && changes_synchronous_set {
            wal_senders::confirm(self.instance).await?;
        }
        self.instance.conf_state().set_confirmed(Some(ConfirmedConf {
            postmaster: postmaster.pid,
            conf: conf.clone(),
        }));
        Ok(())
    }

    /// Returns once the postmaster has handled the signals sent so far and passed them on, which it does before it
    /// accepts another connection. An SSL request is answered without authentication or catalog access.
    async fn wait_for_postmaster(self) -> Result<(), PgError> {
        let path = self
            .config
            .socket_dir
            .join(format!(".s.PGSQL.{}", self.config.port));
        let handshake = async {
            let mut request = bytes::BytesMut::new();
            postgres_protocol::message::frontend::ssl_request(&mut request);
            let mut socket = tokio::net::UnixStream::connect(&path).await?;
            socket.write_all(&request).await?;
            socket.read_u8().await.map(drop)
        };
        let answer = tokio::time::timeout(POSTMASTER_TIMEOUT, handshake).await;
        answer
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .map_err(|error| PgError::Connect {
                to: path.display().to_string(),
                why: error.to_string(),
                cause: None,
                answered: false,
            })
    }

    /// Returns the settings whose values show that `conf` is in effect.
    fn settings_to_confirm(self, conf: &ServerConf) -> Vec<ManagedSetting> {
        // `synchronized_standby_slots` is awaited only before a promotion. Some minor versions reject the name of a
        // missing slot, which must not keep a primary from changing its synchronous set.
        let precedes_promotion =
            !conf.synchronous_slots.is_empty() && conf.synchronous_standby_names == SyncRule::unsatisfiable();
        self.instance
            .config_files()
            .owned_settings(conf)
            .into_iter()
            .filter(|setting| {
                DYNAMIC_PARAMETERS.contains(&setting.name)
                    || (precedes_promotion && setting.name == "synchronized_standby_slots")
            })
            .collect()
    }

    /// Waits until the control session sees the `wanted` values. If that takes long, it looks for the cause once.
    async fn wait_until_in_effect(self, conf: &ServerConf, wanted: &[ManagedSetting]) -> Result<(), PgError> {
        let begun = Instant::now();
        let mut repair = Repair::NotTried;
        loop {
            let why = match self.find_differences(wanted).await {
                Ok(differing) if differing.is_empty() => {
                    return match repair {
                        Repair::Reloaded => self.wait_for_postmaster().await,
                        Repair::NotTried | Repair::NothingFound => Ok(()),
                    };
                }
                Ok(differing) => Vec::from_iter(differing.iter().map(ToString::to_string)).join(", "),
                Err(error) => error.to_string(),
            };
            if repair == Repair::NotTried && begun.elapsed() >= CHECK_CONFIG_AFTER {
                repair = self.repair_and_reload(conf, wanted).await?;
            }
            if begun.elapsed() >= RELOAD_TIMEOUT {
                let action = "apply the new configuration";
                return Err(PgError::Deadline {
                    action,
                    after: RELOAD_TIMEOUT,
                    why,
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Removes what keeps `wanted` from taking effect: a concurrent `ALTER SYSTEM`, and settings that PostgreSQL rejects.
    async fn repair_and_reload(
        self,
        conf: &ServerConf,
        wanted: &[ManagedSetting],
    ) -> Result<Repair, PgError> {
        let reverted = self.revert_alter_system(wanted).await?;
        let disabled = self
            .instance
            .lifecycle()
            .disable_rejected_settings_async(conf)
            .await?;
        if !reverted && !disabled {
            return Ok(Repair::NothingFound);
        }
        self.signal_reload()?;
        Ok(Repair::Reloaded)
    }

    /// Returns the settings in `wanted` for which the control session still sees another value.
    async fn find_differences(self, wanted: &[ManagedSetting]) -> Result<Vec<Difference>, PgError> {
        const ACTION: &str = "read the current settings";
        let column = |setting: &ManagedSetting| {
            format!(
                "current_setting({}, true) AS {}",
                sql_literal(setting.name),
                quote_name(setting.name)
            )
        };
        let sql = format!("SELECT {}", Vec::from_iter(wanted.iter().map(column)).join(", "));
        let queries = self.instance.control_queries();
        let row = queries.control_rows(ACTION, &sql, SQL_TIMEOUT).await?.one()?;
        let mut differing = Vec::new();
        for setting in wanted {
            // The placeholder is NULL until a file sets it.
            let value = row.get::<Option<String>>(setting.name)?.unwrap_or_default();
            if value != setting.value && !same_value(&setting.value, &value) {
                differing.push(Difference {
                    name: setting.name,
                    value,
                });
            }
        }
        Ok(differing)
    }

    /// Checks that the server would accept its settings, authentication files and TLS files as they are on disk. Returns
    /// a defect that the server accepts but its clients may not, such as an expired certificate.
    ///
    /// # Errors
    ///
    /// Fails if PostgreSQL rejects a file, or if the files could not be checked.
    pub async fn verify_files(self) -> Result<Option<String>, PgError> {
        const ACTION: &str = "reload the configuration";
        if self.instance.process().pid().is_none() {
            return Err(PgError::NotRunning { action: ACTION });
        }
        let runtime = tokio::runtime::Handle::current();
        let verify = self.instance.run_blocking(move |instance| {
            let mut checks = ServerChecks::new(instance.clone(), runtime);
            checks.verify_reload().map_err(|problem| match problem {
                Problem::Failed { cause, .. } => PgError::unexpected(ACTION, cause),
                Problem::Unknown { why } => PgError::unexpected("verify the configuration files", why),
            })
        });
        let verified = tokio::time::timeout(VERIFY_TIMEOUT, verify).await;
        verified.map_err(|_| PgError::Deadline {
            action: "verify the configuration files",
            after: VERIFY_TIMEOUT,
            why: "the server or its disk did not respond".to_owned(),
        })?
    }

    /// Reloads the configuration files, including changes made outside pgctl.
    ///
    /// # Errors
    ///
    /// Fails without reloading if the files contain errors.
    pub async fn reload_configuration(self) -> Result<(), PgError> {
        const ACTION: &str = "read the configuration files";
        // Neither `ALTER SYSTEM` nor a line appended to `postgresql.conf` may override the agent's settings.
        if let Some(conf) = self.instance.conf_state().last_conf() {
            self.revert_alter_system(&self.settings_to_confirm(&conf)).await?;
            let keep_last = |instance: &Instance| instance.config_files().write_include_line();
            self.instance.run_blocking(keep_last).await?;
        }
        // Both views read the files when they are queried. A setting that only needs a restart is not an error.
        let sql = "SELECT format('%s, line %s: %s %s', f.sourcefile, f.sourceline, f.name, f.error) FROM pg_file_settings f \
             LEFT JOIN pg_settings s ON lower(s.name) = lower(f.name) \
             WHERE f.error IS NOT NULL AND s.context IS DISTINCT FROM 'postmaster' \
             AND f.error NOT LIKE '%cannot be changed without restarting the server' \
             UNION ALL SELECT format('pg_hba.conf, line %s: %s', line_number, error) FROM pg_hba_file_rules \
             WHERE error IS NOT NULL AND type IS NULL";
        let rejected: Vec<String> = self
            .instance
            .control_queries()
            .control_values(ACTION, sql, SQL_TIMEOUT)
            .await?;
        if !rejected.is_empty() {
            return Err(PgError::unexpected(ACTION, rejected.join("; ")));
        }
        self.signal_reload()?;
        self.wait_for_postmaster().await?;
        self.instance.memory().settings_changed();
        Ok(())
    }

    pub(crate) fn signal_reload(self) -> Result<(), PgError> {
        match self.instance.process().current() {
            Some(postmaster) => postmaster.signal(Signal::SIGHUP),
            None => Err(PgError::NotRunning {
                action: "reload the configuration",
            }),
        }
    }

    /// Disables invalid `pg_hba.conf` entries and reloads. A single invalid entry makes the server keep all old
    /// entries, and prevents its next start.
    async fn disable_invalid_hba_entries(self, conf: &ServerConf) -> Result<(), PgError> {
        // Includes exist from version 16 on. An entry with a type was accepted, and its error is only a warning, such
        // as for `hostssl` while `ssl` is off.
        let file = if self.instance.major() >= 16 {
            "file_name"
        } else {
            "NULL"
        };
        let sql = format!(
            "SELECT {file} AS file_name, line_number, error FROM pg_hba_file_rules \
             WHERE error IS NOT NULL AND type IS NULL ORDER BY line_number"
        );
        let rejected = self
            .instance
            .control_queries()
            .control_rows("read the pg_hba.conf entries", &sql, SQL_TIMEOUT)
            .await?
            .read(InvalidHbaEntry::from_row)?;
        if rejected.is_empty() {
            return Ok(());
        }
        let (instance, conf) = (self.instance.clone(), conf.clone());
        let task = tokio::task::spawn_blocking(move || {
            for entry in rejected {
                let file = entry.file.as_deref().map(Path::new);
                instance
                    .user_settings()
                    .disable_hba_entry(file, entry.line, &entry.error)?;
            }
            instance.config_files().write_configuration(&conf)
        });
        task.await.map_err(|error| PgError::Process {
            action: "disable the rejected pg_hba.conf entries".to_owned(),
            source: std::io::Error::other(error),
        })??;
        self.signal_reload()
    }
}

/// Returns whether a process with the old settings could acknowledge a commit. `priority_pids` is the result of
/// [`RELOAD_FIRST`], and `standby_names` the old `synchronous_standby_names`, if it is known.
fn could_acknowledge_commits(priority_pids: &[i32], standby_names: Option<&String>) -> bool {
    // A standby, or a server that is being promoted, also has a startup process.
    let is_primary = priority_pids.len() == 1;
    // No standby can meet the "unsatisfiable" rule, so every commit waits.
    is_primary && standby_names != Some(&SyncRule::unsatisfiable())
}

/// Returns whether a server with `conf` can neither confirm another server's commits nor acknowledge its own.
fn is_detached(conf: &ServerConf) -> bool {
    conf.upstream.is_none() && conf.synchronous_standby_names == SyncRule::unsatisfiable()
}

/// Returns whether `before` rejects clients, and is otherwise equal to `conf`, which accepts them.
fn differs_only_in_admission(before: &ServerConf, conf: &ServerConf) -> bool {
    let admitting = ServerConf {
        refuse_clients: false,
        login_block: None,
        ..before.clone()
    };
    before.refuse_clients && admitting == *conf
}

/// Returns whether the server accepted any client that `conf` rejects, judging by the previously `confirmed`
/// configuration.
fn previous_access(confirmed: Option<&ConfirmedConf>, conf: &ServerConf) -> PreviousAccess {
    let Some(ConfirmedConf { conf: before, .. }) = confirmed else {
        return PreviousAccess::Unknown;
    };
    // The login block also stops superusers. A server that has rejected clients without it may still have accepted one.
    let adds_login_block = before.active_login_block().is_none() && conf.active_login_block().is_some();
    if !before.refuse_clients {
        PreviousAccess::Accepted
    } else if adds_login_block {
        PreviousAccess::Unknown
    } else {
        PreviousAccess::Rejected
    }
}

/// An entry of `pg_hba.conf` that the server rejects.
struct InvalidHbaEntry {
    /// `None` before version 16, which has no includes.
    file: Option<String>,
    line: usize,
    error: String,
}

impl InvalidHbaEntry {
    fn from_row(row: &Row) -> Result<InvalidHbaEntry, RowError> {
        Ok(InvalidHbaEntry {
            file: row.get("file_name")?,
            line: row.get("line_number")?,
            error: row.get("error")?,
        })
    }
}

/// A managed setting whose current `value` in the server is not the wanted one.
struct Difference {
    name: &'static str,
    value: String,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} is still '{}'", self.name, self.value)
    }
}

/// Returns a primary's WAL flush position.
pub(crate) async fn current_flush(session: &Session, action: &'static str) -> Result<Lsn, PgError> {
    session
        .value(action, "SELECT pg_current_wal_flush_lsn()", SQL_TIMEOUT)
        .await
}

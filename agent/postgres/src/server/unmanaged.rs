//! Hands the server over to its operator: permanently for `pgctl leave`, or temporarily for `pgctl standalone`.
//!
//! After `pgctl leave`, the server has a *plain* configuration, which needs nothing of pgctl. The caller has ended every
//! mechanism that fences the server, and knows that no other node is the primary.

use super::lifecycle::STANDBY_SIGNAL;
use crate::configuration::conf::INCLUDE_FILE;
use crate::configuration::owned_settings::SLOT_SYNC_VERSION;
use crate::configuration::plain::{PASSWORD_FILE, PlainServer};
use crate::data_directory::data_dir::{DataDirCondition, NO_DATA};
use crate::data_directory::{data_id, durable_file};
use crate::replication::logical_slots::is_copy;
use crate::sql::session::Session;
use crate::{Instance, Lifecycle, PgError, SLOT_PREFIX, ServerConf, StopMode, quote_name, sql_literal};
use pg_client::catalog::{SLOTS, Slot};
use pg_formats::TimelineId;
use pg_quote::shell_word;
use std::time::Duration;

const ACTION: &str = "run the server without an agent";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// A placeholder parameter, which is on while a primary runs without its agent.
pub const STANDALONE_PARAMETER: &str = "pgctl.standalone";

/// The role in which a server starts.
#[derive(Clone, Copy)]
enum Role {
    Primary,
    Standby,
}

impl Lifecycle<'_> {
    /// Writes the configuration of `plain`, and has a running server load it.
    ///
    /// # Errors
    /// Fails on an I/O error. The call can be repeated.
    pub async fn configure_plain(self, plain: &PlainServer) -> Result<(), PgError> {
        let plain = plain.clone();
        self.instance
            .run_blocking(move |instance| instance.config_files().write_plain(&plain))
            .await?;
        match self.adopt().await {
            Some(_) => self.instance.reloader().signal_reload(),
            None => Ok(()),
        }
    }

    /// Verifies that the server commits or streams as `plain` says, and drops the slots that nothing maintains any more.
    /// A server that is stopped or in the wrong role is started only if it `may_start`.
    ///
    /// # Errors
    /// Fails until the server is in that state. The call can be repeated.
    pub async fn complete_plain(self, plain: &PlainServer, may_start: bool) -> Result<(), PgError> {
        let role = if plain.is_primary {
            Role::Primary
        } else {
            Role::Standby
        };
        if self.adopt().await.is_none() {
            if !may_start {
                return fail("it is stopped; start it, if no other server has taken its role");
            }
            self.start_unmanaged(role).await?;
        }
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let is_in_recovery = holds(&session, "pg_is_in_recovery()").await?;
        match role {
            Role::Primary if is_in_recovery && may_start => {
                self.stop_completely().await?;
                return fail("it is restarting as the primary");
            }
            Role::Primary if is_in_recovery => {
                return fail("it is a standby; promote it, if no other server is the primary");
            }
            Role::Standby if !is_in_recovery => return fail("it has been promoted"),
            Role::Primary | Role::Standby => {}
        }
        // Only the agent's configuration sets this parameter.
        if !holds(
            &session,
            "coalesce(current_setting('pgctl.clients', true), '') = ''",
        )
        .await?
        {
            return fail("it has not loaded its new configuration; see its log");
        }
        match role {
            Role::Primary => self.disable_rewind_role(&session).await?,
            Role::Standby => require_plain_streaming(&session).await?,
        }
        self.drop_unmaintained_slots(&session, plain).await
    }

    /// Takes away the rewind role's login. This also proves that commits are acknowledged.
    async fn disable_rewind_role(self, session: &Session) -> Result<(), PgError> {
        let role = quote_name(&self.instance.credentials().rewind_user);
        let sql = format!("ALTER ROLE {role} NOLOGIN PASSWORD NULL");
        session.execute(ACTION, &sql, SQL_TIMEOUT).await
    }

    async fn drop_unmaintained_slots(self, session: &Session, plain: &PlainServer) -> Result<(), PgError> {
        let mut slots = session
            .rows(ACTION, SLOTS, SQL_TIMEOUT)
            .await?
            .read(Slot::from_row)?;
        slots.retain(|slot| !slot.temporary && !slot.logical.as_ref().is_some_and(|logical| logical.synced));
        for Slot { name, .. } in slots {
            let is_agents =
                name.starts_with(SLOT_PREFIX) || (!plain.is_primary && is_copy(&self.config.data_dir, &name));
            if is_agents && !plain.slots.contains(&name) {
                let sql = format!("SELECT pg_drop_replication_slot({})", sql_literal(&name));
                session.execute(ACTION, &sql, SQL_TIMEOUT).await?;
            }
        }
        Ok(())
    }

    /// Stops the server if it runs, and waits until its processes have exited.
    ///
    /// # Errors
    /// Fails if the shutdown stalls.
    pub async fn stop_completely(self) -> Result<(), PgError> {
        self.adopt().await;
        self.stop(StopMode::Fast, STALL_TIMEOUT).await?;
        self.wait_exit(STALL_TIMEOUT).await
    }

    fn require_usable_data(self) -> Result<(), PgError> {
        let why = match self.instance.observer().condition() {
            DataDirCondition::Usable => data_id::try_read(&self.config.data_dir)?.diverged,
            DataDirCondition::Absent => Some(NO_DATA.to_owned()),
            DataDirCondition::HalfRewound(why) | DataDirCondition::Unusable(why) => Some(why),
        };
        why.map_or(Ok(()), |why| {
            Err(PgError::Unusable {
                path: self.config.data_dir.clone(),
                why,
            })
        })
    }

    async fn start_unmanaged(self, role: Role) -> Result<(), PgError> {
        let prepare = move |instance: &Instance| {
            let lifecycle = instance.lifecycle();
            lifecycle.require_usable_data()?;
            lifecycle.kill_leftover_processes()?;
            lifecycle.remove_stale_locks()?;
            lifecycle.prepare_socket_dir()?;
            let signal = instance.data_dir().join(STANDBY_SIGNAL);
            match role {
                Role::Primary => durable_file::remove(&signal),
                Role::Standby => durable_file::replace(&signal, "", 0o600).map(drop),
            }
        };
        self.instance.run_blocking(prepare).await?;
        self.launch(&ServerConf::standalone()).await
    }

    /// Starts the server as a primary on `timeline` that waits for no standby, and verifies that it commits. The next
    /// agent undoes the settings.
    ///
    /// # Errors
    /// Fails if the data is not that of this timeline's primary, or if the server does not start.
    pub async fn start_standalone(self, timeline: TimelineId) -> Result<(), PgError> {
        self.require_usable_data()?;
        let found = self.instance.wal_files().scan_wal().await?.position().timeline;
        if found != timeline {
            let why = format!(
                "its data is on timeline {found}, but the last known primary was on timeline {timeline}"
            );
            return Err(PgError::unexpected(ACTION, why));
        }
        self.stop_completely().await?;
        self.instance.data_directory().mark_outside_writes()?;
        self.instance
            .config_files()
            .write_admission_files(&ServerConf::standalone())?;
        self.append_standalone_settings()?;
        self.start_unmanaged(Role::Primary).await?;
        self.wait_for_primary(STALL_TIMEOUT).await?;
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let commit = "SELECT pg_logical_emit_message(true, 'pgctl', 'standalone')";
        session.execute(ACTION, commit, SQL_TIMEOUT).await
    }

    /// Overrides the agent's settings, so that the server waits for no standby and restarts after a crash.
    fn append_standalone_settings(self) -> Result<(), PgError> {
        let mut overrides = format!(
            "\n# pgctl standalone\n{STANDALONE_PARAMETER} = on\nsynchronous_standby_names = ''\nrestart_after_crash = on\n"
        );
        if self.instance.major() >= SLOT_SYNC_VERSION {
            overrides.push_str("synchronized_standby_slots = ''\n");
        }
        let path = self.config.data_dir.join(INCLUDE_FILE);
        let content = os_account::read(&path).map_err(PgError::file("read", &path))?;
        durable_file::replace(&path, [content, overrides.into_bytes()].concat(), 0o600)?;
        Ok(())
    }

    /// Returns whether the server has no database or relation besides those of `initdb` and the agent.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn is_unused(self) -> Result<bool, PgError> {
        let sql = "SELECT NOT EXISTS (SELECT FROM pg_database WHERE datname NOT IN ('postgres', 'template0', 'template1')) \
                   AND NOT EXISTS (SELECT FROM pg_class WHERE oid >= 16384 \
                                   AND relnamespace::regnamespace::text NOT IN ('pgctl', 'pg_toast'))";
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        session.value(ACTION, sql, SQL_TIMEOUT).await
    }

    /// Returns a systemd unit that starts the server at boot. It accepts a server that is already running.
    #[must_use]
    pub fn systemd_unit(self) -> String {
        let word = |path: &std::path::Path| shell_word(&path.to_string_lossy());
        let cluster = &self.config.cluster_name;
        let user = &self.instance.account().name;
        let pg_ctl = format!(
            "{} -D {}",
            word(&self.instance.binaries().program("pg_ctl")),
            word(&self.config.data_dir)
        );
        let sockets = word(&self.config.socket_dir);
        let log = word(&self.instance.server_logs().log_path());
        let environment = match &self.config.environment_file {
            Some(path) => format!("EnvironmentFile={}\n", path.display()),
            None => String::new(),
        };
        let owner = shell_word(user);
        let prepare = exec_line(&format!("test -d {sockets} || install -d -o {owner} {sockets}"));
        let start = exec_line(&format!("{pg_ctl} status || {pg_ctl} -l {log} -t 3600 start"));
        let reload = exec_line(&format!("{pg_ctl} reload"));
        let stop = exec_line(&format!("! {pg_ctl} status || {pg_ctl} -m fast -t 3600 stop"));
        format!(
            "[Unit]\nDescription=PostgreSQL cluster {cluster}\nAfter=network-online.target remote-fs.target\n\
             Wants=network-online.target\n\n\
             [Service]\nType=oneshot\nRemainAfterExit=yes\nUser={user}\n{environment}ExecStartPre=+{prepare}\n\
             ExecStart={start}\nExecReload={reload}\nExecStop={stop}\nTimeoutStopSec=1h\n\n\
             [Install]\nWantedBy=multi-user.target\n"
        )
    }
}

/// Returns the value of a systemd `Exec*` directive that runs the shell `script`.
fn exec_line(script: &str) -> String {
    let escaped = script
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('%', "%%")
        .replace('$', "$$");
    format!("/bin/sh -c \"{escaped}\"")
}

/// Fails unless the standby streams with the password file of its plain configuration.
async fn require_plain_streaming(session: &Session) -> Result<(), PgError> {
    let streams = format!(
        "EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming' AND strpos(conninfo, '{PASSWORD_FILE}') > 0)"
    );
    if !holds(session, &streams).await? {
        return fail("it is not streaming; see its log");
    }
    Ok(())
}

/// Evaluates an SQL `condition`.
async fn holds(session: &Session, condition: &str) -> Result<bool, PgError> {
    let sql = format!("SELECT {condition}");
    session.value(ACTION, &sql, SQL_TIMEOUT).await
}

fn fail(why: &str) -> Result<(), PgError> {
    Err(PgError::unexpected(ACTION, why))
}

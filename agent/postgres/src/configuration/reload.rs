//! Changes the configuration of a running server, and confirms that the change is in effect.

use crate::configuration::conf_text::{quote_name, sql_literal};
use crate::configuration::owned_settings::{CLIENTS, Owned, same_value};
use crate::instance::Confirmed;
use crate::processes::postmaster::Postmaster;
use crate::sql::session::Session;
use crate::{Instance, PgError, SLOT_PREFIX, ServerConf};
use agent_core::cluster::SyncRule;
use agent_core::pg::Lsn;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// How long a server may take to apply a reload.
const IN_FORCE_WITHIN: Duration = Duration::from_secs(5);
/// How long a WAL sender has to prove that it has reloaded. After that it is terminated, and its standby reconnects.
const WALSENDERS_WITHIN: Duration = Duration::from_millis(300);
/// How long to wait before checking the configuration for errors. Most reloads finish long before.
const ASK_AFTER: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(2);
const SQL_WITHIN: Duration = Duration::from_secs(5);
const POSTMASTER_TIMEOUT: Duration = Duration::from_secs(30);
/// Selects the processes that must reload first: the control session's backend and, in recovery, the startup process.
const RELOAD_FIRST: &str = "SELECT pg_backend_pid() UNION ALL \
    SELECT pid FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup' AND pg_is_in_recovery()";

/// The settings that may change while the server runs.
const DYNAMIC: [&str; 7] = [
    CLIENTS,
    "primary_conninfo",
    "restore_command",
    "primary_slot_name",
    "synchronous_standby_names",
    "max_slot_wal_keep_size",
    "restart_after_crash",
];

impl Instance {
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
    pub async fn reconfigure(&self, conf: &ServerConf) -> Result<bool, PgError> {
        let Some(postmaster) = self.process().current() else {
            let conf = conf.clone();
            return self
                .off_thread(move |instance| instance.write_configuration(&conf))
                .await;
        };
        let admitted = self.admit_waiting_clients(conf, &postmaster).await?;
        let begun = Instant::now();
        let wanted = conf.clone();
        let changed = self
            .off_thread(move |instance| instance.put_configuration(&wanted))
            .await?;
        let known = self
            .confirmed()
            .filter(|known| known.postmaster == postmaster.pid);
        if !changed && known.as_ref().is_some_and(|known| known.conf == *conf) {
            return Ok(admitted);
        }
        tracing::debug!(after = ?begun.elapsed(), "wrote the new server configuration");
        let (flushed, in_force) = tokio::join!(
            self.off_thread(|instance| instance.flush_configuration()),
            self.put_into_force(conf, &postmaster, changed, known)
        );
        in_force?;
        tracing::debug!(after = ?begun.elapsed(), "applied the new server configuration");
        flushed.map(|()| changed)
    }

    /// Admits clients before the other files are compared, if that is the only change in `conf`. True if it did.
    /// Refusing clients takes no such shortcut, because it depends on the entries in `pg_hba.conf`.
    async fn admit_waiting_clients(
        &self,
        conf: &ServerConf,
        postmaster: &Postmaster,
    ) -> Result<bool, PgError> {
        let refusing = ServerConf {
            refuse_clients: true,
            ..conf.clone()
        };
        let known = self
            .confirmed()
            .filter(|known| known.postmaster == postmaster.pid && known.conf == refusing);
        if conf.refuse_clients || conf.upstream.is_some() || known.is_none() {
            return Ok(false);
        }
        let wanted = conf.clone();
        self.off_thread(move |instance| instance.write_door(&wanted))
            .await?;
        self.put_into_force(conf, postmaster, true, known).await?;
        Ok(true)
    }

    /// Reloads the server and confirms that `conf` is in effect. `known` is the previously confirmed configuration.
    async fn put_into_force(
        &self,
        conf: &ServerConf,
        postmaster: &Postmaster,
        changed: bool,
        known: Option<Confirmed>,
    ) -> Result<(), PgError> {
        self.set_confirmed(None);
        postmaster.signal(Signal::SIGHUP)?;
        let first = self
            .control_values("reload the configuration", RELOAD_FIRST, SQL_WITHIN)
            .await?;
        let names_before = known.map(|known| known.conf.synchronous_standby_names);
        // A process that still has the old settings cannot acknowledge a commit on a standby or during a promotion.
        let acknowledges = first.len() == 1 && names_before != Some(SyncRule::unsatisfiable());
        if acknowledges || conf.refuse_clients {
            self.wait_for_postmaster().await?;
        } else {
            self.signal_children(&first, Signal::SIGHUP);
        }
        self.wait_in_force(conf).await?;
        self.memory().settings_changed();
        if changed {
            self.check_access_rules(conf).await?;
        }
        if conf.refuse_clients {
            self.end_clients().await?;
        }
        if acknowledges && names_before.as_ref() != Some(&conf.synchronous_standby_names) {
            settle_walsenders(self).await?;
        }
        self.set_confirmed(Some(Confirmed {
            postmaster: postmaster.pid,
            conf: conf.clone(),
        }));
        Ok(())
    }

    /// Returns once the postmaster has handled the signals sent so far and passed them on, which it does before it accepts
    /// another connection. An SSL request is answered without authentication or catalog access.
    async fn wait_for_postmaster(&self) -> Result<(), PgError> {
        let path = self
            .config()
            .socket_dir
            .join(format!(".s.PGSQL.{}", self.config().port));
        let handshake = async {
            let mut request = bytes::BytesMut::new();
            postgres_protocol::message::frontend::ssl_request(&mut request);
            let mut socket = tokio::net::UnixStream::connect(&path).await?;
            socket.write_all(&request).await?;
            socket.read_u8().await.map(drop)
        };
        let answer = tokio::time::timeout(POSTMASTER_TIMEOUT, handshake).await;
        answer
            .unwrap_or_else(|late| Err(late.into()))
            .map_err(|error| PgError::Connect {
                to: path.display().to_string(),
                why: error.to_string(),
                answered: false,
            })
    }

    pub(crate) async fn off_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Instance) -> Result<T, PgError> + Send + 'static,
    ) -> Result<T, PgError> {
        let instance = self.clone();
        let writing = tokio::task::spawn_blocking(move || work(&instance));
        writing.await.map_err(|error| PgError::Process {
            action: "access the data directory".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Waits until the control session sees the wanted values of all dynamic settings.
    async fn wait_in_force(&self, conf: &ServerConf) -> Result<(), PgError> {
        let begun = Instant::now();
        let wanted: Vec<Owned> = self
            .owned_settings(conf)
            .into_iter()
            .filter(|owned| DYNAMIC.contains(&owned.name))
            .collect();
        let (mut reset, mut asked, mut reloaded) = (false, false, false);
        loop {
            let why = match self.differing(&wanted).await {
                // The configuration may have been reloaded once more below.
                Ok(differing) if differing.is_empty() && (reset || reloaded) => {
                    return self.wait_for_postmaster().await;
                }
                Ok(differing) if differing.is_empty() => return Ok(()),
                Ok(differing) => {
                    let altered: Vec<&Difference> =
                        differing.iter().filter(|one| one.by_alter_system).collect();
                    if !altered.is_empty() && !reset {
                        reset = true;
                        self.reset_altered(&altered).await?;
                    }
                    differing
                        .iter()
                        .map(ToString::to_string)
                        .collect::<Vec<_>>()
                        .join(", ")
                }
                Err(error) => error.to_string(),
            };
            if begun.elapsed() >= ASK_AFTER && !asked {
                asked = true;
                if self.leave_refused_out(conf).await? {
                    reloaded = true;
                    self.have_it_read()?;
                }
            }
            if begun.elapsed() >= IN_FORCE_WITHIN {
                let doing = "apply the new configuration";
                return Err(PgError::Deadline {
                    doing,
                    after: IN_FORCE_WITHIN,
                    why,
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn differing(&self, wanted: &[Owned]) -> Result<Vec<Difference>, PgError> {
        let names: Vec<String> = wanted.iter().map(|owned| sql_literal(owned.name)).collect();
        let sql = format!(
            "SELECT name, current_setting(name), sourcefile LIKE '%/postgresql.auto.conf' \
             FROM pg_settings WHERE name IN ({}) \
             UNION ALL SELECT '{CLIENTS}', coalesce(current_setting('{CLIENTS}', true), ''), false",
            names.join(", ")
        );
        let rows = self
            .control_rows("read the current settings", &sql, SQL_WITHIN)
            .await?;
        let found: BTreeMap<String, (String, bool)> = rows
            .into_iter()
            .filter_map(|mut row| {
                let altered = row.get(2)?.as_deref() == Some("t");
                let value = row.get_mut(1)?.take()?;
                Some((row.get_mut(0)?.take()?, (value, altered)))
            })
            .collect();
        let differing = wanted.iter().filter_map(|owned| {
            let (value, by_alter_system) = found.get(owned.name).cloned().unwrap_or_default();
            let same = value == owned.value || same_value(&owned.value, &value);
            (!same).then_some(Difference {
                name: owned.name,
                value,
                by_alter_system,
            })
        });
        Ok(differing.collect())
    }

    /// Reverts `ALTER SYSTEM` changes to managed settings. They cannot be forbidden before version 17.
    async fn reset_altered(&self, altered: &[&Difference]) -> Result<(), PgError> {
        for difference in altered {
            tracing::warn!(
                name = difference.name,
                value = difference.value,
                "reverted an ALTER SYSTEM change to a setting managed by the agent"
            );
            let sql = format!("ALTER SYSTEM RESET {}", quote_name(difference.name));
            self.control_rows("revert an ALTER SYSTEM change", &sql, SQL_WITHIN)
                .await?;
        }
        self.have_it_read()
    }

    /// Reloads the configuration files, including changes made outside pgctl.
    ///
    /// # Errors
    ///
    /// Fails without reloading if the files contain errors.
    pub async fn read_configuration(&self) -> Result<(), PgError> {
        const DOING: &str = "read the configuration files";
        // Both views read the files when they are queried. A setting that only needs a restart is not an error.
        let asked = "SELECT format('%s, line %s: %s %s', f.sourcefile, f.sourceline, f.name, f.error) FROM pg_file_settings f \
             LEFT JOIN pg_settings s ON lower(s.name) = lower(f.name) \
             WHERE f.error IS NOT NULL AND s.context IS DISTINCT FROM 'postmaster' \
             UNION ALL SELECT format('pg_hba.conf, line %s: %s', line_number, error) FROM pg_hba_file_rules \
             WHERE error IS NOT NULL AND type IS NULL";
        let refused = self.control_rows(DOING, asked, SQL_WITHIN).await?;
        let refused: Vec<String> = refused.into_iter().flatten().flatten().collect();
        if !refused.is_empty() {
            return Err(PgError::Sql {
                doing: DOING,
                why: refused.join("; "),
            });
        }
        self.have_it_read()?;
        self.wait_for_postmaster().await?;
        self.memory().settings_changed();
        Ok(())
    }

    pub(crate) fn have_it_read(&self) -> Result<(), PgError> {
        match self.process().current() {
            Some(postmaster) => postmaster.signal(Signal::SIGHUP),
            None => Err(PgError::NotRunning {
                doing: "reload the configuration",
            }),
        }
    }

    /// Disables invalid `pg_hba.conf` entries and reloads. A single one makes the server keep all old entries, and
    /// prevents its next start.
    async fn check_access_rules(&self, conf: &ServerConf) -> Result<(), PgError> {
        // Includes exist from version 16 on. An entry with a type was accepted, and its error is only a warning, such
        // as for `hostssl` while `ssl` is off.
        let file = if self.major() >= 16 { "file_name" } else { "NULL" };
        let sql = format!(
            "SELECT {file}, line_number, error FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL \
             ORDER BY line_number"
        );
        let refused = self
            .control_rows("read the pg_hba.conf entries", &sql, SQL_WITHIN)
            .await?;
        if refused.is_empty() {
            return Ok(());
        }
        let (instance, conf) = (self.clone(), conf.clone());
        let leaving_out = tokio::task::spawn_blocking(move || {
            for row in refused {
                if let [file, Some(line), why] = row.as_slice()
                    && let Ok(line) = line.parse()
                {
                    let file = file.as_deref().map(Path::new);
                    instance.refuse_rule(file, line, why.as_deref().unwrap_or_default())?;
                }
            }
            instance.write_configuration(&conf)
        });
        leaving_out.await.map_err(|error| PgError::Process {
            action: "disable the rejected pg_hba.conf entries".to_owned(),
            source: std::io::Error::other(error),
        })??;
        self.have_it_read()
    }
}

struct Difference {
    name: &'static str,
    value: String,
    by_alter_system: bool,
}

impl std::fmt::Display for Difference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} is still '{}'", self.name, self.value)
    }
}

/// Waits until no WAL sender uses an older synchronous set.
///
/// The postmaster has signaled every sender, but a busy one reloads only at the top of its loop. Until then it could
/// release a commit that the new set does not cover. A sender whose standby has confirmed WAL written after the reload
/// has passed that point. Any other sender is terminated, and its standby reconnects.
async fn settle_walsenders(instance: &Instance) -> Result<(), PgError> {
    let doing = "apply the synchronous set to the WAL senders";
    // Consumers and base backups that the set does not list cannot release a commit, and confirm at their own pace.
    let present = format!(
        "SELECT pid FROM pg_stat_get_wal_senders() sender WHERE state IN ('streaming', 'catchup') AND NOT pg_is_in_recovery() \
         AND (sync_priority > 0 OR EXISTS (SELECT FROM pg_get_replication_slots() \
         WHERE active_pid = sender.pid AND slot_type = 'physical' AND starts_with(slot_name, '{SLOT_PREFIX}')))"
    );
    let pids = instance.control_values(doing, &present, SQL_WITHIN).await?;
    if pids.is_empty() {
        return Ok(());
    }
    let mark = instance.current_wal_flush().await?;
    let unproven = format!(
        "SELECT pid FROM pg_stat_get_wal_senders() WHERE pid IN ({}) AND (flush_lsn IS NULL OR flush_lsn < '{mark}')",
        pids.join(", ")
    );
    let begun = Instant::now();
    let mut ended = false;
    loop {
        let left = instance.control_values(doing, &unproven, SQL_WITHIN).await?;
        if left.is_empty() {
            return Ok(());
        }
        if begun.elapsed() >= WALSENDERS_WITHIN && !ended {
            ended = true;
            instance.signal_children(&left, Signal::SIGTERM);
        }
        if begun.elapsed() >= IN_FORCE_WITHIN {
            let why = format!("WAL senders {} neither respond nor exit", left.join(", "));
            return Err(PgError::Deadline {
                doing,
                after: IN_FORCE_WITHIN,
                why,
            });
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns a primary's WAL flush position.
pub(crate) async fn current_flush(session: &Session, doing: &'static str) -> Result<Lsn, PgError> {
    let text = session
        .text(doing, "SELECT pg_current_wal_flush_lsn()", SQL_WITHIN)
        .await?
        .unwrap_or_default();
    text.parse().map_err(|error| PgError::Sql {
        doing,
        why: format!("{error}"),
    })
}

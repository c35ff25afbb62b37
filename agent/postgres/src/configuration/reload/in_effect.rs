//! Waits until a running server has applied a reload.
//!
//! There are two kinds of evidence. The *control session*, the agent's persistent SQL connection, shows the new values
//! of the settings. The postmaster's reply to a new connection shows that it has signaled all its children.

use super::{POLL, RELOAD_TIMEOUT, SQL_TIMEOUT};
use crate::configuration::ManagedSetting;
use crate::configuration::conf_text::{quote_name, sql_literal};
use crate::configuration::owned_settings::{CLIENTS_PARAMETER, same_value};
use crate::{PgError, Reloader, ServerConf};
use agent_core::cluster::SyncRule;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// How long to wait before checking the configuration for errors. Most reloads finish long before.
const CHECK_CONFIG_AFTER: Duration = Duration::from_millis(500);
const POSTMASTER_TIMEOUT: Duration = Duration::from_secs(30);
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

/// The attempt to repair a configuration that is slow to take effect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repair {
    NotTried,
    NothingFound,
    /// A file has changed, and the postmaster must handle another signal.
    Reloaded,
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

/// Returns whether a reload of `conf` waits for the new value of the setting `name`.
fn needs_confirmation(name: &str, conf: &ServerConf) -> bool {
    // `synchronized_standby_slots` is awaited only before a promotion. Some minor versions reject the name of a
    // missing slot, which must not keep a primary from changing its synchronous set.
    let precedes_promotion =
        !conf.synchronous_slots.is_empty() && conf.synchronous_standby_names == SyncRule::unsatisfiable();
    DYNAMIC_PARAMETERS.contains(&name) || (precedes_promotion && name == "synchronized_standby_slots")
}

impl Reloader<'_> {
    /// Returns the settings whose values show that `conf` is in effect.
    pub(super) fn settings_to_confirm(self, conf: &ServerConf) -> Vec<ManagedSetting> {
        self.instance
            .config_files()
            .owned_settings(conf)
            .into_iter()
            .filter(|setting| needs_confirmation(setting.name, conf))
            .collect()
    }

    /// Waits until the control session sees the `wanted` values. If that takes long, it looks for the cause once.
    pub(super) async fn wait_until_in_effect(
        self,
        conf: &ServerConf,
        wanted: &[ManagedSetting],
    ) -> Result<(), PgError> {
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

    /// Returns once the postmaster has handled the signals sent so far and passed them on, which it does before it
    /// accepts another connection. An SSL request is answered without authentication or catalog access.
    pub(super) async fn wait_for_postmaster(self) -> Result<(), PgError> {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synchronized_standby_slots_is_confirmed_only_before_a_promotion() {
        let is_confirmed = |rule: String, synchronous_slots: Vec<String>| {
            let conf = ServerConf {
                synchronous_standby_names: rule,
                synchronous_slots,
                ..ServerConf::standalone()
            };
            needs_confirmation("synchronized_standby_slots", &conf)
        };
        let slots = vec!["pgctl_n2".to_owned()];
        assert!(is_confirmed(SyncRule::unsatisfiable(), slots.clone()));
        assert!(!is_confirmed(SyncRule::unsatisfiable(), Vec::new()));
        assert!(!is_confirmed("ANY 1 (n2)".to_owned(), slots));
    }
}

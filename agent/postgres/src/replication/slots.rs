//! Maintains a physical replication slot for each cluster member on every node, including the standbys.
//!
//! Whichever standby is promoted then still has the WAL that the other members need, so none of them has to be
//! reinitialized after a failover. Nothing streams from most of these slots, so the agent advances them itself.

use crate::configuration::conf_text::sql_literal;
use crate::replication::logical_slots::is_copy;
use crate::replication::walsender::{WalSenderError, Walsender};
use crate::sql::session::Session;
use crate::{PgError, SlotView, Slots};
use pg_client::catalog::{SLOTS, Slot};
use pg_formats::Lsn;
use std::collections::BTreeMap;
use std::time::Duration;

pub use agent_core::view::{SLOT_PREFIX, UPGRADE_SLOT_PREFIX};

/// The prefix of those upgrade slots that the upgrade recreates from its other slots when they are missing.
pub const UPGRADE_STREAM_SLOT_PREFIX: &str = "upgrade_stream_";
/// PostgreSQL's limit on the length of a name, in bytes.
const NAME_MAX: usize = 63;
/// Describes the operation in error messages.
const ACTION: &str = "synchronize the replication slots";
pub(super) const SQL_TIMEOUT: Duration = Duration::from_secs(5);

impl Slots<'_> {
    /// Returns all persistent physical slots of the server.
    pub async fn list(self) -> Result<Vec<SlotView>, PgError> {
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        read_physical_slots(&session).await
    }

    /// Makes the agent's slots match `wanted`.
    ///
    /// Creates missing slots, recreates invalidated ones, and drops inactive ones that are not wanted. Advances each
    /// inactive slot to its given position, but never backward or beyond this server's WAL.
    ///
    /// # Errors
    ///
    /// Fails for a name that is invalid or lacks the agent's prefix, and if the server refuses, for example because all
    /// `max_replication_slots` are in use.
    pub async fn ensure_slots(self, wanted: &BTreeMap<String, Option<Lsn>>) -> Result<(), PgError> {
        self.maintain_slots(wanted, None).await
    }

    /// Like `ensure_slots`. On a standby, it also copies `external`, if known: the primary's slots for receivers that
    /// are not cluster members, each with its position.
    pub async fn maintain_slots(
        self,
        wanted: &BTreeMap<String, Option<Lsn>>,
        external: Option<&BTreeMap<String, Lsn>>,
    ) -> Result<(), PgError> {
        for name in wanted.keys() {
            check_name(name)?;
        }
        let postmaster = self.instance.process().pid();
        let session = self
            .instance
            .sessions()
            .slot_session(postmaster, SQL_TIMEOUT)
            .await?;
        // Read the end of this server's WAL: `replayed` is set on a standby, and `flushed` on a primary.
        let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() END AS replayed, \
                   CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS flushed";
        let row = session.rows(ACTION, sql, SQL_TIMEOUT).await?.one()?;
        let replayed: Option<Lsn> = row.get("replayed")?;
        let flushed: Option<Lsn> = row.get("flushed")?;
        // Drop the agent's unused slots that are invalidated or no longer wanted, and invalidated copies.
        let mut local_slots = read_physical_slots(&session).await?;
        // Only a primary passes its slots.
        self.record_external_slots(replayed.is_none().then_some(&local_slots))?;
        let in_standby_cluster = self
            .instance
            .conf_state()
            .last_conf()
            .is_some_and(|it| it.standby_cluster);
        // A former primary that may be promoted again leaves the slots of its receivers as they are.
        let has_successor = external.is_some() || in_standby_cluster;
        for slot in local_slots.iter().filter(|slot| !slot.active) {
            let is_obsolete = match slot.name.starts_with(SLOT_PREFIX) {
                true => slot.lost || !wanted.contains_key(&slot.name),
                false => {
                    slot.lost
                        && has_successor
                        && replayed.is_some()
                        && is_copy(&self.config.data_dir, &slot.name)
                }
            };
            if is_obsolete {
                call_function(&session, "pg_drop_replication_slot", &[&slot.name], "").await?;
                // The other site needs its slot after a switch back, and cannot use an invalidated one from version 18 on.
                if let Some(replayed) =
                    replayed.filter(|_| in_standby_cluster && !slot.name.starts_with(SLOT_PREFIX))
                {
                    self.create_external_slot_copy(&session, &slot.name, replayed)
                        .await;
                }
            }
        }
        local_slots.retain(|slot| slot.active || !slot.lost);
        // Create the missing slots, reserving WAL immediately, and advance the unused ones.
        for (name, position) in wanted {
            match local_slots.iter().find(|slot| slot.name == *name) {
                None => {
                    call_function(&session, "pg_create_physical_replication_slot", &[name], ", true").await?
                }
                Some(slot) => {
                    // Advance at most to the end of this server's WAL, and only forward. `None` compares as less than
                    // any LSN, so an unknown position yields no target.
                    let target = (*position)
                        .min(replayed.or(flushed))
                        .filter(|target| slot.restart_lsn < Some(*target));
                    // PostgreSQL cannot advance a slot that is in use, or that has never reserved WAL.
                    if let Some(target) = target.filter(|_| !slot.active && slot.restart_lsn.is_some()) {
                        call_function(
                            &session,
                            "pg_replication_slot_advance",
                            &[name, &target.to_string()],
                            "",
                        )
                        .await?;
                    }
                }
            }
        }
        // The rest applies only to a standby.
        if let Some(replayed) = replayed {
            for slot in local_slots.iter().filter(|slot| slot.holds_xmin && !slot.active) {
                if slot.name.starts_with(SLOT_PREFIX)
                    || (has_successor && is_copy(&self.config.data_dir, &slot.name))
                {
                    self.clear_slot_xmin(&slot.name, replayed).await?;
                }
            }
            if let Some(external) = external {
                self.copy_external_slots(&session, &local_slots, external, replayed)
                    .await?;
            }
        }
        Ok(())
    }

    /// Connects to this server as a standby would.
    pub(crate) async fn local_walsender(self) -> Result<Walsender, WalSenderError> {
        let config = self.config;
        let host = match config.listen_addresses.as_str() {
            "0.0.0.0" | "*" => "127.0.0.1",
            "::" => "::1",
            address => address,
        };
        let credentials = self.instance.credentials();
        let target = pg_client::Target::tcp(host, config.port, &credentials.replication_user);
        Walsender::connect(target, credentials.replication_password.expose()).await
    }

    /// Clears the `xmin` of a slot on a former primary. It would otherwise hold back vacuum on the new primary forever.
    pub(crate) async fn clear_slot_xmin(self, slot: &str, at: Lsn) -> Result<(), PgError> {
        // SQL cannot clear an `xmin`, so report none for the slot.
        let feedback = async { self.local_walsender().await?.clear_xmin(slot, at).await };
        feedback.await.map_err(|error| PgError::Sql {
            action: "clear the xmin of a former standby's replication slot",
            why: format!("slot \"{slot}\": {error}"),
            cause: error.cause(),
        })
    }
}

/// Runs `SELECT function(...)`. `arguments` are quoted as literals, and `extra_arguments` is raw SQL that is appended
/// to them, such as `", true"`.
pub(crate) async fn call_function(
    session: &Session,
    function: &str,
    arguments: &[&str],
    extra_arguments: &str,
) -> Result<(), PgError> {
    let literals: Vec<String> = arguments.iter().map(|argument| sql_literal(argument)).collect();
    let sql = format!("SELECT {function}({}{extra_arguments})", literals.join(", "));
    session.execute(ACTION, &sql, SQL_TIMEOUT).await
}

async fn read_physical_slots(session: &Session) -> Result<Vec<SlotView>, PgError> {
    let rows = session
        .rows("read the replication slots", SLOTS, SQL_TIMEOUT)
        .await?;
    let mut slots = rows.read(Slot::from_row)?;
    slots.retain(|slot| slot.logical.is_none() && !slot.temporary);
    let views = slots.into_iter().map(|slot| SlotView {
        active: slot.active,
        restart_lsn: slot.restart_lsn,
        lost: slot.is_lost(),
        holds_xmin: slot.xmin.is_some(),
        name: slot.name,
    });
    Ok(views.collect())
}

fn check_name(name: &str) -> Result<(), PgError> {
    let is_valid_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    if name.starts_with(SLOT_PREFIX) && name.len() <= NAME_MAX && name.chars().all(is_valid_char) {
        return Ok(());
    }
    Err(PgError::Setting {
        name: "slot".to_owned(),
        why: format!(
            "\"{name}\" must begin with {SLOT_PREFIX} and have at most {NAME_MAX} lower-case letters, digits and `_`"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::check_name;

    #[test]
    fn accepts_only_valid_names_with_the_prefix() {
        assert!(check_name("pgctl_n2").is_ok());
        for invalid in [
            "n2",
            "pgctl_N2",
            "pgctl_n-2",
            "pgctl_'; DROP",
            &format!("pgctl_{}", "x".repeat(60)),
        ] {
            assert!(check_name(invalid).is_err(), "{invalid}");
        }
    }
}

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

/// The server's role, with the end of its WAL.
#[derive(Debug, Clone, Copy)]
enum Role {
    /// The position is unknown if recovery has ended during the query.
    Primary {
        flushed: Option<Lsn>,
    },
    Standby {
        replayed: Lsn,
    },
}

impl Role {
    async fn query(session: &Session) -> Result<Role, PgError> {
        let sql = "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() END AS replayed, \
                   CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() END AS flushed";
        let row = session.rows(ACTION, sql, SQL_TIMEOUT).await?.one()?;
        Ok(match row.get::<Option<Lsn>>("replayed")? {
            Some(replayed) => Role::Standby { replayed },
            None => Role::Primary {
                flushed: row.get("flushed")?,
            },
        })
    }

    fn wal_end(self) -> Option<Lsn> {
        match self {
            Role::Primary { flushed } => flushed,
            Role::Standby { replayed } => Some(replayed),
        }
    }
}

/// Which server has the originals of a standby's copies of external slots.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Originals {
    /// No other primary is known. A former primary may be promoted again, so its receivers' slots stay as they are.
    Unknown,
    OnPrimary,
    /// This node belongs to a standby cluster.
    InSourceCluster,
}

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
        let role = Role::query(&session).await?;
        let mut local_slots = read_physical_slots(&session).await?;
        let is_primary = matches!(role, Role::Primary { .. });
        self.record_external_slots(is_primary.then_some(local_slots.as_slice()))?;
        let originals = self.locate_originals(external);
        self.drop_obsolete_slots(&session, &local_slots, wanted, role, originals)
            .await?;
        local_slots.retain(|slot| slot.active || !slot.lost);
        create_and_advance(&session, &local_slots, wanted, role.wal_end()).await?;
        if let Role::Standby { replayed } = role {
            self.clear_unused_xmins(&local_slots, originals, replayed).await?;
            if let Some(external) = external {
                self.copy_external_slots(&session, &local_slots, external, replayed)
                    .await?;
            }
        }
        Ok(())
    }

    /// `external` is the primary's list of external slots, if it is known.
    fn locate_originals(self, external: Option<&BTreeMap<String, Lsn>>) -> Originals {
        let conf = self.instance.conf_state().last_conf();
        if conf.is_some_and(|conf| conf.standby_cluster) {
            Originals::InSourceCluster
        } else if external.is_some() {
            Originals::OnPrimary
        } else {
            Originals::Unknown
        }
    }

    /// Returns whether the agent may change `slot`, because it is the copy of a slot on another server.
    fn is_changeable_copy(self, slot: &SlotView, originals: Originals) -> bool {
        originals != Originals::Unknown && is_copy(&self.config.data_dir, &slot.name)
    }

    /// Drops the agent's inactive slots that are invalidated or not `wanted`, and a standby's invalidated copies.
    async fn drop_obsolete_slots(
        self,
        session: &Session,
        local_slots: &[SlotView],
        wanted: &BTreeMap<String, Option<Lsn>>,
        role: Role,
        originals: Originals,
    ) -> Result<(), PgError> {
        for slot in local_slots.iter().filter(|slot| !slot.active) {
            if slot.name.starts_with(SLOT_PREFIX) {
                if slot.lost || !wanted.contains_key(&slot.name) {
                    drop_slot(session, &slot.name).await?;
                }
            } else if let Role::Standby { replayed } = role {
                self.discard_lost_copy(session, slot, originals, replayed).await?;
            }
        }
        Ok(())
    }

    /// On a standby, drops the inactive `slot` if it is an invalidated copy.
    async fn discard_lost_copy(
        self,
        session: &Session,
        slot: &SlotView,
        originals: Originals,
        replayed: Lsn,
    ) -> Result<(), PgError> {
        if !slot.lost || !self.is_changeable_copy(slot, originals) {
            return Ok(());
        }
        drop_slot(session, &slot.name).await?;
        // The other site needs its slot after a switch back, and cannot use an invalidated one from version 18 on.
        if originals == Originals::InSourceCluster {
            self.create_external_slot_copy(session, &slot.name, replayed)
                .await;
        }
        Ok(())
    }

    /// On a standby, clears the `xmin` of the agent's slots and copies that are inactive.
    async fn clear_unused_xmins(
        self,
        local_slots: &[SlotView],
        originals: Originals,
        replayed: Lsn,
    ) -> Result<(), PgError> {
        for slot in local_slots.iter().filter(|slot| slot.holds_xmin && !slot.active) {
            if slot.name.starts_with(SLOT_PREFIX) || self.is_changeable_copy(slot, originals) {
                self.clear_slot_xmin(&slot.name, replayed).await?;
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

/// Creates the `wanted` slots that are missing from `local_slots`, and advances the others.
async fn create_and_advance(
    session: &Session,
    local_slots: &[SlotView],
    wanted: &BTreeMap<String, Option<Lsn>>,
    wal_end: Option<Lsn>,
) -> Result<(), PgError> {
    for (name, position) in wanted {
        let Some(slot) = local_slots.iter().find(|slot| slot.name == *name) else {
            create_slot(session, name).await?;
            continue;
        };
        if let Some(target) = advance_target(slot, *position, wal_end) {
            advance_slot(session, name, target).await?;
        }
    }
    Ok(())
}

/// Returns where to advance `slot` on its way to `position`: only forward, and at most to the end of this server's WAL.
fn advance_target(slot: &SlotView, position: Option<Lsn>, wal_end: Option<Lsn>) -> Option<Lsn> {
    // PostgreSQL cannot advance a slot that is in use, or that has never reserved WAL.
    let current = slot.restart_lsn.filter(|_| !slot.active)?;
    let target = position?.min(wal_end?);
    (current < target).then_some(target)
}

/// Creates a slot that reserves WAL immediately.
async fn create_slot(session: &Session, name: &str) -> Result<(), PgError> {
    let sql = format!(
        "SELECT pg_create_physical_replication_slot({}, true)",
        sql_literal(name)
    );
    session.execute(ACTION, &sql, SQL_TIMEOUT).await
}

pub(super) async fn advance_slot(session: &Session, name: &str, target: Lsn) -> Result<(), PgError> {
    let sql = format!(
        "SELECT pg_replication_slot_advance({}, '{target}')",
        sql_literal(name)
    );
    session.execute(ACTION, &sql, SQL_TIMEOUT).await
}

pub(super) async fn drop_slot(session: &Session, name: &str) -> Result<(), PgError> {
    let sql = format!("SELECT pg_drop_replication_slot({})", sql_literal(name));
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
    use super::*;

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

    #[test]
    fn only_an_idle_slot_advances_and_only_within_the_local_wal() {
        let idle = SlotView {
            name: "pgctl_n2".to_owned(),
            active: false,
            restart_lsn: Some(Lsn(10)),
            lost: false,
            holds_xmin: false,
        };
        let (position, wal_end) = (Some(Lsn(20)), Some(Lsn(30)));
        assert_eq!(advance_target(&idle, position, wal_end), position);
        assert_eq!(advance_target(&idle, Some(Lsn(40)), wal_end), wal_end);
        assert_eq!(advance_target(&idle, Some(Lsn(10)), wal_end), None);
        assert_eq!(advance_target(&idle, None, wal_end), None);
        assert_eq!(advance_target(&idle, position, None), None);
        let active = SlotView {
            active: true,
            ..idle.clone()
        };
        assert_eq!(advance_target(&active, position, wal_end), None);
        let unreserved = SlotView {
            restart_lsn: None,
            ..idle
        };
        assert_eq!(advance_target(&unreserved, position, wal_end), None);
    }
}

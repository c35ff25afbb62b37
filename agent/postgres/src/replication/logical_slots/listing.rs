//! Queries the facts from which the copies of logical slots are planned: a server's slots, and the standby's settings.

use super::native::HORIZON_PREFIX;
use super::plan::{LogicalSlot, Method, Origin, Standby, has_fixes};
use super::{ACTION, SQL_TIMEOUT};
use crate::sql::session::Session;
use crate::{LogicalSlots, PgError};
use agent_core::view::SlotObstacle;
use pg_client::catalog::Slot;
use pg_client::{Row, RowError};
use pg_formats::layout::slot::TWO_PHASE_AT;
use pg_formats::{Lsn, allows_logical_slots};

impl LogicalSlots<'_> {
    /// Returns `None` on a primary, and on a server that cannot have logical slots.
    ///
    /// That does not depend on `effective_wal_level`, which lags behind the primary's first slot.
    pub(super) async fn describe_standby(
        self,
        session: &Session,
        is_cascading: bool,
    ) -> Result<Option<Standby>, PgError> {
        let sql = format!(
            "SELECT current_setting('wal_level') AS wal_level, current_setting('max_replication_slots')::int - (\
             SELECT count(*) FROM pg_replication_slots WHERE NOT starts_with(slot_name, '{HORIZON_PREFIX}')\
             ) AS free_slots, current_setting('recovery_min_apply_delay') NOT IN ('0', '1ms') AS is_delayed, \
             current_setting('effective_wal_level', true) IS DISTINCT FROM 'replica' AS can_decode \
             WHERE pg_is_in_recovery()"
        );
        let Some(row) = session.rows(ACTION, &sql, SQL_TIMEOUT).await?.optional()? else {
            return Ok(None);
        };
        let method = self.method();
        let exclusion = match row.get::<bool>("is_delayed")? {
            true => Some(SlotObstacle::Delayed),
            false => (is_cascading && method == Method::Native).then_some(SlotObstacle::Cascading),
        };
        let standby = Standby {
            method,
            exclusion,
            can_decode: row.get("can_decode")?,
            free_slots: row.get("free_slots")?,
            has_fixes: has_fixes(self.instance.version_num()),
        };
        let wal_level: String = row.get("wal_level")?;
        Ok(allows_logical_slots(self.instance.major(), &wal_level).then_some(standby))
    }

    /// Returns the logical slots of the server that `session` is connected to.
    pub(super) async fn list(self, session: &Session) -> Result<Vec<LogicalSlot>, PgError> {
        // Before version 18, `two_phase_at` is only in the slot's state file. Version 13 lacks `two_phase` too.
        let sql = format!(
            "SELECT s.*, CASE WHEN j ->> 'two_phase' = 'true' AND NOT j ? 'two_phase_at' \
             THEN coalesce(encode(\
               pg_read_binary_file('pg_replslot/' || slot_name || '/state', {}, {}, true), 'hex'), '') \
             END AS two_phase_at_hex FROM pg_replication_slots s, to_jsonb(s) j WHERE slot_type = 'logical'",
            TWO_PHASE_AT.start,
            TWO_PHASE_AT.len()
        );
        let rows = session.rows(ACTION, &sql, SQL_TIMEOUT).await?;
        Ok(rows.read(read_slot)?.into_iter().flatten().collect())
    }
}

/// Reads a row of the query in `list`. Returns `None` for a slot whose database does not exist on that server.
fn read_slot(row: &Row) -> Result<Option<LogicalSlot>, RowError> {
    let slot = Slot::from_row(row)?;
    let lacks_wal = slot.is_lost();
    let Some(logical) = slot.logical else {
        return Ok(None);
    };
    let Some(database) = logical.database else {
        return Ok(None);
    };
    let two_phase_at: Option<String> = row.get("two_phase_at_hex")?;
    Ok(Some(LogicalSlot {
        name: slot.name,
        database,
        // A slot that is being created has no plugin yet, and an invalidated one has no `restart_lsn`.
        plugin: logical.plugin.unwrap_or_default(),
        restart_lsn: slot.restart_lsn.unwrap_or_default(),
        confirmed_lsn: logical.confirmed_flush_lsn,
        active: slot.active,
        temporary: slot.temporary,
        lost: lacks_wal || logical.conflicting || logical.invalidation_reason.is_some(),
        two_phase: logical.two_phase,
        // If the state file could not be read, any transaction may have been prepared before that position.
        two_phase_at: two_phase_at
            .map(|hex| Lsn(u64::from_str_radix(&hex, 16).map_or(u64::MAX, u64::from_be))),
        failover: logical.failover,
        synced: logical.synced,
        origin: Origin::Own,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_client::Rows;

    /// Reads a row of version 13 whose other nullable columns are NULL.
    fn read(database: Option<&str>, wal_status: Option<&str>) -> Option<LogicalSlot> {
        let (columns, values): (Vec<&str>, Vec<Option<&str>>) = [
            ("slot_name", Some("cdc")),
            ("slot_type", Some("logical")),
            ("database", database),
            ("temporary", Some("f")),
            ("active", Some("f")),
            ("wal_status", wal_status),
            ("plugin", None),
            ("active_pid", None),
            ("xmin", None),
            ("catalog_xmin", None),
            ("restart_lsn", None),
            ("confirmed_flush_lsn", None),
            ("two_phase_at_hex", None),
        ]
        .into_iter()
        .unzip();
        let row = Rows::from_text(&columns, &[values.as_slice()]).one().unwrap();
        read_slot(&row).unwrap()
    }

    #[test]
    fn incomplete_and_invalidated_slots_are_no_errors() {
        let created = read(Some("app"), None).unwrap();
        assert_eq!((created.lost, created.confirmed_lsn), (false, None));
        assert!(read(Some("app"), Some("lost")).unwrap().lost);
        assert_eq!(read(None, None), None);
    }
}

//! Determines which versions of the system catalogs a copy of a logical slot needs.

use super::{ACTION, SQL_TIMEOUT};
use crate::PgError;
use crate::configuration::conf_text::sql_literal;
use crate::replication::walsender::WalSenderError;
use crate::sql::session::Session;
use pg_formats::Lsn;

/// Returns the oldest of `others` and of the `catalog_xmin` of the primary's slots `names`, as a 64-bit transaction ID.
pub(super) async fn oldest(
    primary: &Session,
    names: &[String],
    others: Vec<u32>,
) -> Result<Option<u64>, PgError> {
    let literals: Vec<String> = names.iter().map(|name| sql_literal(name)).collect();
    let sql = format!(
        "SELECT pg_snapshot_xmax(pg_current_snapshot()) AS recent_xid, catalog_xmin FROM pg_replication_slots \
         WHERE slot_name IN ({}) AND catalog_xmin IS NOT NULL AND wal_status IS DISTINCT FROM 'lost'",
        literals.join(", ")
    );
    let rows = primary.rows(ACTION, &sql, SQL_TIMEOUT).await?;
    // Every row has the same `recent_xid`.
    let Some(first) = rows.iter().next() else {
        return Ok(None);
    };
    let recent: u64 = first.get("recent_xid")?;
    let xids = rows.read(|row| row.get::<u32>("catalog_xmin"))?;
    Ok(xids
        .into_iter()
        .chain(others)
        .map(|xid| with_epoch(xid, recent))
        .min())
}

pub(super) fn failure(slot: &str, error: &WalSenderError) -> PgError {
    PgError::Sql {
        action: "retain the catalog rows that logical replication slots need",
        why: format!("slot \"{slot}\": {error}"),
        cause: error.cause(),
    }
}

/// Returns whether a system catalog may have been rewritten since `lsn`, as by `VACUUM FULL`.
///
/// Decoding across that needs the files in `pg_logical/mappings`, and silently omits columns without them. A standby
/// removes those that none of its slots needs.
pub(super) async fn was_rewritten_since(primary: &Session, lsn: Lsn) -> Result<bool, PgError> {
    let sql = "SELECT pg_ls_dir('pg_logical/mappings', false, false)";
    let names: Vec<String> = primary.rows(ACTION, sql, SQL_TIMEOUT).await?.values()?;
    Ok(names
        .iter()
        .any(|name| mapping_position(name).is_none_or(|position| position >= lsn)))
}

/// Returns the position at which a rewrite began, from a name such as `map-DATABASE-RELATION-HIGH_LOW-XID-XID`.
fn mapping_position(name: &str) -> Option<Lsn> {
    name.split('-').nth(3)?.replace('_', "/").parse().ok()
}

/// Returns the 64-bit transaction ID that ends in `xid` and is nearest to `recent`.
fn with_epoch(xid: u32, recent: u64) -> u64 {
    let [.., a, b, c, d] = recent.to_be_bytes();
    let distance = xid.wrapping_sub(u32::from_be_bytes([a, b, c, d])).cast_signed();
    recent.saturating_add_signed(i64::from(distance))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_position_of_a_mapping() {
        assert_eq!(
            mapping_position("map-5-4e1-1A_40C2F8-2f1-2f3"),
            Some(Lsn(0x1A_0040_C2F8))
        );
        assert_eq!(mapping_position("map-5"), None);
    }

    #[test]
    fn transaction_ids_get_their_epoch_across_a_wraparound() {
        const EPOCH: u64 = 1 << 32;
        assert_eq!(with_epoch(700, 900), 700);
        assert_eq!(with_epoch(901, 900), 901);
        assert_eq!(with_epoch(u32::MAX - 5, 3 * EPOCH + 10), 3 * EPOCH - 6);
        assert_eq!(with_epoch(4, 3 * EPOCH - 1), 3 * EPOCH + 4);
    }
}

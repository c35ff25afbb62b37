//! Copies large objects between the two clusters of a major upgrade, because logical replication ignores them.

use super::Difference;
use super::inventory::Inventory;
use crate::error::UpgradeError;
use crate::query::{query_map, query_without_timeout};
use agent_postgres::Session;
use std::collections::BTreeMap;

const PROPERTIES: &str = include_str!("large_objects.sql");
const CHUNK_BYTES: usize = 1 << 20;

/// Returns a fingerprint that changes whenever a large object of the database does, without reading the contents.
pub(super) async fn version(session: &Session) -> Result<String, UpgradeError> {
    let sql = "SET LOCAL search_path = pg_catalog; \
        SELECT concat(count(*), ' ', sum(hashtextextended(concat(tableoid, xmin, ctid), 0))) FROM \
        (SELECT tableoid, xmin, ctid FROM pg_largeobject UNION ALL SELECT tableoid, xmin, ctid FROM pg_largeobject_metadata) t";
    Ok(query_without_timeout(session, sql).await?.value()?)
}

/// Returns the checksum of each large object's contents, by OID.
async fn checksums(session: &Session) -> Result<BTreeMap<u32, String>, UpgradeError> {
    let sql = "SELECT oid, pg_catalog.md5(pg_catalog.lo_get(oid)) AS checksum FROM pg_catalog.pg_largeobject_metadata";
    query_map(session, sql, "oid", "checksum").await
}

/// Makes the large objects of `to` equal to those of `from`: first their contents, compared by checksum, and then their
/// other properties. Returns the differences that remain.
pub(super) async fn synchronize(from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
    let (wanted, present) = tokio::try_join!(checksums(from), checksums(to))?;
    if wanted.is_empty() && present.is_empty() {
        return Ok(Vec::new());
    }
    for (oid, _) in present
        .iter()
        .filter(|(oid, hash)| wanted.get(*oid) != Some(hash))
    {
        query_without_timeout(to, &format!("SELECT pg_catalog.lo_unlink({oid})")).await?;
    }
    for (oid, _) in wanted
        .iter()
        .filter(|(oid, hash)| present.get(*oid) != Some(hash))
    {
        copy(from, to, *oid).await?;
    }
    Inventory::read(from, PROPERTIES)
        .await?
        .apply_to(to, PROPERTIES)
        .await
}

/// The result of [`synchronize_while_in_use`].
#[derive(Default)]
pub(super) struct Synchronized {
    /// The [`version`] that was copied, or `None` if the copy must be repeated while clients are paused.
    pub version: Option<String>,
    pub differences: Vec<Difference>,
}

/// Like [`synchronize`], while clients may write. Their changes cause differences and errors, which therefore count
/// only if nothing has changed.
pub(super) async fn synchronize_while_in_use(
    from: &Session,
    to: &Session,
) -> Result<Synchronized, UpgradeError> {
    let before = version(from).await?;
    let differences = synchronize(from, to).await;
    if version(from).await? != before {
        return Ok(Synchronized::default());
    }
    Ok(Synchronized {
        version: Some(before),
        differences: differences?,
    })
}

/// Copies one large object. A copy that overlaps a write is repeated while clients are paused, because the [`version`]
/// has changed.
async fn copy(from: &Session, to: &Session, oid: u32) -> Result<(), UpgradeError> {
    let mut create = format!("SELECT pg_catalog.lo_create({oid});");
    for offset in (0..).step_by(CHUNK_BYTES) {
        let read =
            format!("SELECT pg_catalog.encode(pg_catalog.lo_get({oid}, {offset}, {CHUNK_BYTES}), 'hex')");
        let hex: String = query_without_timeout(from, &read).await?.value()?;
        let create = std::mem::take(&mut create);
        let write =
            format!("{create} SELECT pg_catalog.lo_put({oid}, {offset}, pg_catalog.decode('{hex}', 'hex'))");
        query_without_timeout(to, &write).await?;
        if hex.len() < 2 * CHUNK_BYTES {
            break;
        }
    }
    Ok(())
}

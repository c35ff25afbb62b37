//! Compares one replicated database between the two clusters of a major upgrade, and copies what logical replication
//! does not. This precedes a cutover or rollback, which switches clients from the source (`from`) to the target (`to`).
//!
//! `reconcile` does the slow work while clients are active, and `reconcile_changes` repeats a small part while they are
//! paused. Whatever cannot be made equal is a `Difference`, which blocks the switch unless the operator accepts it.

use super::inventory::Inventory;
use super::{Difference, Direction, large_objects, query_differences};
use crate::cutover::database_pair::{CATCH_UP_TIMEOUT, DatabasePair};
use crate::cutover::extension_rows::{ExtensionRows, undeclared_tables};
use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use crate::replication::marker::{MarkerKind, wait_for_marker};
use crate::replication::{ReplicationLink, UPGRADE_OBJECT_NAME, unpublished_tables};
use agent_postgres::{Session, sql_literal};

/// Selects the database's objects that are compared between the clusters.
pub(super) const OBJECTS: &str = include_str!("objects.sql");

/// Selects the name and detail of each object whose changes a cutover would lose or duplicate.
const NOT_REPLICATED: &str = "SET LOCAL search_path = pg_catalog; \
    SELECT 'unlogged-table:' || oid::regclass AS name, 'has rows, which are not replicated' AS detail FROM pg_class \
    WHERE relkind = 'r' AND relpersistence = 'u' AND pg_relation_size(oid) > 0 \
    UNION ALL SELECT 'enabled-subscription:' || subname, 'would keep writing to the cluster that loses the clients; disable it' \
    FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
    WHERE d.datname = current_database() AND subname <> 'pgctl_upgrade' AND subenabled";
/// Like `NOT_REPLICATED`, for the objects that are checked only before a cutover.
const ONLY_ON_THE_OLD_CLUSTER: &str = "SET LOCAL search_path = pg_catalog; \
    SELECT 'subscription:' || subname AS name, 'is not copied' AS detail \
    FROM pg_subscription s JOIN pg_database d ON d.oid = s.subdbid \
    WHERE d.datname = current_database() AND subname <> 'pgctl_upgrade' \
    UNION ALL SELECT format('replica-trigger:%I on %s', tgname, tgrelid::regclass), \
    'has fired again for replicated rows; check the tables that it writes with `pgctl upgrade compare`' \
    FROM pg_trigger WHERE tgenabled IN ('A', 'R') AND NOT tgisinternal";

/// The populated materialized views, each after those that it reads directly or through views.
const MATERIALIZED_VIEWS: &str = "SET LOCAL search_path = pg_catalog; \
    WITH RECURSIVE reads (view, source, depth) AS ( \
      SELECT oid, oid, 0 FROM pg_class WHERE relkind = 'm' AND relispopulated \
      UNION SELECT view, d.refobjid, depth + 1 FROM reads JOIN pg_rewrite r ON r.ev_class = source AND r.ev_type = '1' \
      JOIN pg_depend d ON d.classid = 'pg_rewrite'::regclass AND d.objid = r.oid AND d.refclassid = 'pg_class'::regclass \
      WHERE d.refobjid <> source AND depth < 100) \
    SELECT view::regclass FROM reads GROUP BY view ORDER BY max(depth)";

/// Fingerprints of the large objects and privileges that `reconcile` has copied. Clients can change both until they are
/// paused.
pub(super) struct Versions {
    /// `None` if they changed during the copy.
    large_objects: Option<String>,
    privileges: String,
}

/// Returns a value that changes with any privilege on an object of the database.
async fn privileges_version(session: &Session) -> Result<String, UpgradeError> {
    let catalogs = [
        ("pg_class", "oid", "relacl"),
        ("pg_attribute", "attrelid, attnum", "attacl"),
        ("pg_proc", "oid", "proacl"),
        ("pg_type", "oid", "typacl"),
        ("pg_namespace", "oid", "nspacl"),
        ("pg_language", "oid", "lanacl"),
        ("pg_foreign_data_wrapper", "oid", "fdwacl"),
        ("pg_foreign_server", "oid", "srvacl"),
    ];
    let lists = catalogs.map(|(catalog, key, acl)| {
        format!("SELECT concat_ws(' ', tableoid, {key}, {acl}) FROM {catalog} WHERE {acl} IS NOT NULL")
    });
    let sql = format!(
        "SET LOCAL search_path = pg_catalog; SELECT concat(sum(hashtextextended(list, 0))) FROM ({}) t (list)",
        lists.join(" UNION ALL ")
    );
    Ok(query_without_timeout(session, &sql).await?.value()?)
}

/// Copies owners, privileges and comments, and returns the objects that still differ.
pub(crate) async fn reconcile_objects(from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
    Inventory::read(from, OBJECTS).await?.apply_to(to, OBJECTS).await
}

/// Returns the objects that neither replication nor the cutover can copy.
pub(crate) async fn unreplicated_objects(
    from: &Session,
    direction: Direction,
) -> Result<Vec<Difference>, UpgradeError> {
    let mut objects = query_differences(from, NOT_REPLICATED).await?;
    if direction == Direction::Cutover {
        objects.extend(query_differences(from, ONLY_ON_THE_OLD_CLUSTER).await?);
    }
    Ok(objects)
}

/// The result of reconciling one database.
pub(super) struct Reconciled {
    /// The differences that remain.
    pub differences: Vec<Difference>,
    pub versions: Versions,
    pub extension_rows: ExtensionRows,
}

/// Copies what replication leaves out of one database, and compares the rest.
///
/// The order matters. The rows of extensions are copied first, because their triggers must fire and `reconcile_objects`
/// disables triggers for the rest of the session. Materialized views are refreshed after all data that they can read.
pub(super) async fn reconcile(
    link: &ReplicationLink<'_>,
    direction: Direction,
) -> Result<Reconciled, UpgradeError> {
    let name = &link.database.name;
    let (from, to) = tokio::try_join!(link.from.open(name), link.to.open(name))?;
    // Read this before the copy, so that `reconcile_changes` notices a change during the copy.
    let privileges = privileges_version(&from).await?;

    let mut extension_rows = copy_extension_rows(link, &from, &to, direction).await?;
    let mut differences = std::mem::take(&mut extension_rows.losses);
    differences.extend(undeclared_tables(&from, &to).await?);

    differences.extend(reconcile_objects(&from, &to).await?);
    // Record on the target which extensions' rows it has received.
    extension_rows.record_on(&to).await?;
    let large_objects = large_objects::synchronize_while_in_use(&from, &to).await?;
    differences.extend(large_objects.differences);
    if direction == Direction::Cutover {
        differences.extend(copy_ledger(&from, &to).await?);
    }

    differences.extend(unreplicated_objects(&from, direction).await?);
    differences.extend(check_publication(&from, &to).await?);
    differences.extend(refresh_materialized_views(link, &from, &to).await?);
    differences.extend(check_reverse_replication(link, &from, &to).await);
    Ok(Reconciled {
        differences: differences.into_iter().map(|it| it.in_database(name)).collect(),
        versions: Versions {
            large_objects: large_objects.version,
            privileges,
        },
        extension_rows,
    })
}

/// Waits until the target has applied everything that the source has committed so far. This commits a change (the
/// marker) on the source, and waits for replication to deliver it.
async fn catch_up(link: &ReplicationLink<'_>, from: &Session, to: &Session) -> Result<(), UpgradeError> {
    wait_for_marker(from, to, link.database, MarkerKind::Cutover, CATCH_UP_TIMEOUT).await
}

/// Copies the user data in the tables of extensions, which are not replicated.
async fn copy_extension_rows(
    link: &ReplicationLink<'_>,
    from: &Session,
    to: &Session,
    direction: Direction,
) -> Result<ExtensionRows, UpgradeError> {
    let sql = "SELECT 1 FROM pg_catalog.pg_extension WHERE extconfig IS NOT NULL";
    let has_extension_tables = !query_without_timeout(from, sql).await?.is_empty();
    if has_extension_tables {
        // An extension's rows can refer to replicated ones.
        catch_up(link, from, to).await?;
    }
    ExtensionRows::prepare(from, to, direction).await
}

/// Returns a difference for each table that the publication lacks. Event triggers reject schema changes during an
/// upgrade (the schema freeze), so there should be none.
async fn check_publication(from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
    let detail = "was created despite the schema freeze, so its rows are not replicated";
    let tables = unpublished_tables(from, to).await?.into_iter();
    Ok(tables
        .map(|table| Difference::new(format!("unpublished-table:{table}"), detail))
        .collect())
}

/// Returns a difference if the source could not subscribe to the target after the switch.
async fn check_reverse_replication(
    link: &ReplicationLink<'_>,
    from: &Session,
    to: &Session,
) -> Option<Difference> {
    let why = try_reverse_subscription(link, from, to).await.err()?;
    Some(Difference::new(
        "reverse-replication:subscription",
        why.to_string(),
    ))
}

/// While clients are paused: finds the rows that were written since [`reconcile`] and cannot be copied, and copies the
/// large objects and privileges if they are no longer at the versions `copied`. Returns the differences that remain.
pub(super) async fn reconcile_changes(
    pair: &DatabasePair,
    copied: &Versions,
) -> Result<Vec<Difference>, UpgradeError> {
    let (from, to) = (&pair.from, &pair.to);
    let (mut remaining, large_objects_version, privileges) = tokio::try_join!(
        query_differences(from, NOT_REPLICATED),
        large_objects::version(from),
        privileges_version(from)
    )?;
    remaining.extend(pair.extension_rows.late_losses(from, to).await?);
    if Some(large_objects_version) != copied.large_objects {
        remaining.extend(large_objects::synchronize(from, to).await?);
    }
    if privileges != copied.privileges {
        remaining.extend(reconcile_objects(from, to).await?);
    }
    let name = &pair.database.name;
    Ok(remaining.into_iter().map(|it| it.in_database(name)).collect())
}

/// Refreshes the target's materialized views that are populated on the source. Returns a difference for each failure.
async fn refresh_materialized_views(
    link: &ReplicationLink<'_>,
    from: &Session,
    to: &Session,
) -> Result<Vec<Difference>, UpgradeError> {
    let views = query_without_timeout(from, MATERIALIZED_VIEWS)
        .await?
        .values::<String>()?;
    if !views.is_empty() {
        // Catch up first, so that no refreshed view is older than it is on the source.
        catch_up(link, from, to).await?;
    }
    let mut differences = Vec::new();
    for view in views {
        if let Err(why) = link
            .to
            .run_long(to, &format!("REFRESH MATERIALIZED VIEW {view}"))
            .await
        {
            // SQLSTATE 08001 is a failed connection of dblink or a foreign server.
            let detail = match &why {
                UpgradeError::Sql(error) if error.code.as_deref() == Some("08001") => format!(
                    "reads through a connection, which a cluster without clients may reject; accept it, and refresh it afterward: {why}"
                ),
                _ => format!("could not be refreshed: {why}"),
            };
            differences.push(Difference::new(format!("materialized-view:{view}"), detail));
        }
    }
    Ok(differences)
}

/// Copies the ledger, the tables in which pgctl records the schema changes that it has run. It cannot change during an
/// upgrade. If the ledger consists of views, it is copied with the schema instead.
async fn copy_ledger(from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
    let tables = "SELECT 'pgctl.' || relname FROM pg_catalog.pg_class WHERE relnamespace = to_regnamespace('pgctl') \
                  AND relkind = 'r' AND relname IN ('rollout_steps', 'versions')";
    let mut differences = Vec::new();
    for table in query_without_timeout(from, tables).await?.values::<String>()? {
        let read = format!("SELECT coalesce(json_agg(t), '[]') FROM {table} t");
        let rows: String = query_without_timeout(from, &read).await?.value()?;
        // A schema change that the upgrade has refused leaves empty tables on one cluster only.
        let exists = format!("SELECT to_regclass('{table}') IS NOT NULL");
        if rows == "[]" && !query_without_timeout(to, &exists).await?.value::<bool>()? {
            continue;
        }
        let write = format!(
            "DELETE FROM {table}; INSERT INTO {table} SELECT * FROM json_populate_recordset(NULL::{table}, {})",
            sql_literal(&rows)
        );
        if let Err(why) = query_without_timeout(to, &write).await {
            differences.push(Difference::new(
                format!("ledger:{table}"),
                format!("could not be copied: {why}"),
            ));
        }
    }
    Ok(differences)
}

/// Why the trial subscription failed. The text continues a sentence that begins with the name of a [`Difference`].
#[derive(Debug, thiserror::Error)]
enum TrialError {
    #[error(transparent)]
    Query(#[from] UpgradeError),
    #[error("needs publication \"{UPGRADE_OBJECT_NAME}\" on the other cluster")]
    NoPublication,
    #[error("could not be created: {0}")]
    Rejected(#[source] UpgradeError),
}

/// Tests replication in the reverse direction with a subscription that is rolled back. Proves that the current
/// publisher can log in to the other cluster, and has every table that the other cluster publishes.
async fn try_reverse_subscription(
    link: &ReplicationLink<'_>,
    from: &Session,
    to: &Session,
) -> Result<(), TrialError> {
    let published =
        format!("SELECT 1 FROM pg_catalog.pg_publication WHERE pubname = '{UPGRADE_OBJECT_NAME}'");
    if query_without_timeout(to, &published).await?.is_empty() {
        return Err(TrialError::NoPublication);
    }
    let sql = format!(
        "BEGIN; CREATE SUBSCRIPTION {UPGRADE_OBJECT_NAME}_trial CONNECTION {} PUBLICATION {UPGRADE_OBJECT_NAME} \
         WITH (enabled = false, create_slot = false, slot_name = NONE, copy_data = false); ROLLBACK",
        sql_literal(&link.to.subscription_conninfo(&link.database.name))
    );
    let tried = query_without_timeout(from, &sql).await;
    tried.map(drop).map_err(TrialError::Rejected)
}

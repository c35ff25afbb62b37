//! Logical replication from one side to the other, in either direction: one publication, slot and subscription for each database.

use super::continuity::{self, Commits};
use super::node_file::KEEPS_SLOTS;
use super::primary::{Primary, asked};
use super::schema::{Database, OWN_SCHEMA};
use agent_core::pg::Lsn;
use agent_postgres::{Session, UPGRADE_SLOTS, sql_literal};
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);
/// Of the publication and of the subscription.
pub(super) const NAME: &str = "pgctl_upgrade";

/// Where replication goes in one database.
pub(super) struct Link<'a> {
    pub from: &'a Primary,
    pub to: &'a Primary,
    pub database: &'a Database,
}

/// Why changes of the named database may be missing on the subscriber.
#[derive(Debug, thiserror::Error)]
pub(super) enum Gap {
    #[error("the replication slot for database \"{0}\" was lost")]
    SlotLost(String),
    #[error("the subscribing cluster failed over and may have missed changes in database \"{0}\"")]
    SubscriberFailedOver(String),
    #[error("the publishing cluster failed over with data loss, so database \"{0}\" may have diverged")]
    PublisherLostCommits(String),
}

/// How far the first copy is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Copied {
    pub tables: u64,
    pub ready: u64,
    /// Errors of the workers since the subscription was made.
    pub errors: u64,
}

pub(super) fn slot_name(database: &Database) -> String {
    format!("{UPGRADE_SLOTS}{}", database.oid)
}

async fn run(session: &Session, doing: &'static str, sql: &str) -> Result<(), String> {
    session
        .execute(doing, sql, WITHIN)
        .await
        .map_err(|error| error.to_string())
}

pub(super) async fn text(
    session: &Session,
    doing: &'static str,
    sql: &str,
) -> Result<Option<String>, String> {
    session
        .text(doing, sql, WITHIN)
        .await
        .map_err(|error| error.to_string())
}

/// Something of this database's subscription; `None` where there is none.
pub(super) async fn subscription(session: &Session, what: &str) -> Result<Option<String>, String> {
    let sql = format!(
        "SELECT {what} FROM pg_subscription WHERE subname = '{NAME}' \
         AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())"
    );
    text(session, "check the subscription", &sql).await
}

/// The tables that are replicated: all that have a WAL and are not an extension's or the agents'.
const TABLES: &str = "SELECT string_agg(format('%I.%I', n.nspname, c.relname), ', ' ORDER BY c.oid) \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind = 'r' AND c.relpersistence = 'p' AND n.nspname !~ '^pg_' \
    AND n.nspname NOT IN ('information_schema', 'pgctl') \
    AND (n.nspname, c.relname) <> ('pgctl_upgrade', 'other_side') \
    AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')";

/// Publishes every table of a database, if that is not done.
pub(super) async fn publish(session: &Session) -> Result<(), String> {
    let doing = "publish the tables";
    let there = format!("SELECT 1 FROM pg_publication WHERE pubname = '{NAME}'");
    if text(session, doing, &there).await?.is_some() {
        return Ok(());
    }
    let tables = text(session, doing, TABLES).await?;
    let tables = tables
        .map(|tables| format!("FOR TABLE {tables}"))
        .unwrap_or_default();
    run(session, doing, &format!("CREATE PUBLICATION {NAME} {tables}")).await
}

/// What a subscription begins with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Begins {
    /// A slot of its own, and a copy of all rows.
    WithACopy,
    /// The slot is there, since the moment at which the other side's files were copied.
    AfterItsFiles,
    /// The slot is there, since the moment at which clients changed sides.
    AtATurnover,
}

impl Link<'_> {
    /// Makes the subscription, if it is not there, and lets it run.
    pub async fn subscribe(&self, begins: Begins) -> Result<(), String> {
        let copy = begins == Begins::WithACopy;
        let doing = "subscribe to the other cluster";
        let to = self.to.open(&self.database.name).await?;
        match subscription(&to, "subenabled").await?.as_deref() {
            Some("t") => return Ok(()),
            Some(_) => return self.enable(&to, begins).await,
            None => {}
        }
        if copy {
            let from = self.from.open(&self.database.name).await?;
            // After an interrupted rollback, reverse replication would carry the TRUNCATE below to the clients' cluster.
            unsubscribe(&from).await?;
            drop_slot(&to, self.database).await?;
            // Of an attempt that ended between the slot and the subscription.
            drop_slot(&from, self.database).await?;
            // Of an earlier copy there may be rows.
            let has_rows = "SELECT 1 FROM pg_class WHERE oid >= 16384 AND relkind = 'r' AND pg_relation_size(oid) > 0 LIMIT 1";
            if text(&to, doing, has_rows).await?.is_some()
                && let Some(tables) = text(&to, doing, TABLES).await?
            {
                self.to
                    .run_long(
                        &to,
                        &format!("SET LOCAL session_replication_role = replica; TRUNCATE {tables}"),
                    )
                    .await?;
            }
            super::unvalidated::remove(&to).await?;
        }
        match begins {
            Begins::WithACopy => continuity::record_baseline(&to, Commits::Asynchronous).await?,
            Begins::AfterItsFiles => continuity::record_baseline(&to, Commits::Synchronous).await?,
            // Recorded before the clients moved.
            Begins::AtATurnover => {}
        }
        let commits = continuity::commit_options(&to, if copy { "off" } else { "on" }).await?;
        // Otherwise the slot would be told that standbys need not keep it.
        let kept = begins == Begins::AtATurnover
            && keeps_slots(&to).await?
            && keeps_slots(&self.from.open(&self.database.name).await?).await?;
        // From version 16 on, workers act as each table's owner, and refuse a table whose policies apply to that role.
        let forces_policies = "SELECT 1 FROM pg_class WHERE relforcerowsecurity AND relrowsecurity \
                               AND current_setting('server_version_num')::int >= 160000 LIMIT 1";
        let owner = text(&to, doing, forces_policies)
            .await?
            .map_or("", |_| ", run_as_owner = true");
        let sql = format!(
            "CREATE SUBSCRIPTION {NAME} CONNECTION {} PUBLICATION {NAME} \
             WITH (slot_name = '{}', create_slot = {copy}, copy_data = {copy}, enabled = {copy}, {commits}{owner}{})",
            sql_literal(&self.from.for_subscriptions(&self.database.name)),
            slot_name(self.database),
            if kept { ", failover = true" } else { "" },
        );
        self.to.run_long(&to, &sql).await?;
        match copy {
            true => Ok(()),
            false => self.enable(&to, begins).await,
        }
    }

    /// Lets a subscription run that was made or paused before.
    ///
    /// A standby of the publisher copies the slot only now and then. If it takes over, its copy may begin before clients changed sides, and
    /// would send back what came from here. So the subscriber keeps the place itself.
    async fn enable(&self, to: &Session, begins: Begins) -> Result<(), String> {
        let doing = "enable the subscription";
        if begins == Begins::AtATurnover {
            let from = self.from.open(&self.database.name).await?;
            let begin = format!(
                "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = '{}'",
                slot_name(self.database)
            );
            if let Some(begin) = text(&from, doing, &begin).await? {
                let keep = format!(
                    "SELECT pg_replication_origin_advance('pg_' || oid, '{begin}') FROM pg_subscription \
                     WHERE subname = '{NAME}' AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
                     AND pg_replication_origin_progress('pg_' || oid, false) IS NULL"
                );
                text(to, doing, &keep).await?;
            }
        }
        run(to, doing, &format!("ALTER SUBSCRIPTION {NAME} ENABLE")).await
    }

    /// Ends the subscription, if there is one, and leaves the other side's slot alone.
    pub async fn unsubscribe(&self) -> Result<(), String> {
        unsubscribe(&self.to.open(&self.database.name).await?).await
    }

    /// Why the subscriber can no longer be shown to receive every change; `None` if it can.
    pub async fn gap(&self) -> Result<Option<Gap>, String> {
        let name = &self.database.name;
        if !self.has_its_slot().await? {
            return Ok(Some(Gap::SlotLost(name.clone())));
        }
        let verified = continuity::verify(self.to, &self.to.open(name).await?).await?;
        Ok(verified
            .is_none()
            .then(|| Gap::SubscriberFailedOver(name.clone())))
    }

    /// Whether the publisher still has what the subscriber needs.
    pub async fn has_its_slot(&self) -> Result<bool, String> {
        let from = self.from.open(&self.database.name).await?;
        let sql = format!(
            "SELECT 1 FROM pg_replication_slots WHERE slot_name = '{}' AND wal_status IS DISTINCT FROM 'lost'",
            slot_name(self.database)
        );
        Ok(text(&from, "check the replication slot", &sql).await?.is_some())
    }

    pub async fn copied(&self) -> Result<Copied, String> {
        let to = self.to.open(&self.database.name).await?;
        let errors = "SELECT coalesce(sum(apply_error_count + sync_error_count), 0) FROM pg_stat_subscription_stats s \
                      JOIN pg_subscription u ON u.oid = s.subid AND u.subdbid = \
                      (SELECT oid FROM pg_database WHERE datname = current_database())";
        let sql = format!(
            "SELECT count(*), count(*) FILTER (WHERE srsubstate = 'r'), ({errors}) FROM pg_subscription_rel"
        );
        let rows = to
            .rows("check the progress of the initial copy", &sql, WITHIN)
            .await;
        let rows = rows.map_err(|error| error.to_string())?;
        let number = |column: usize| {
            let text = rows.first()?.get(column)?.as_deref()?;
            text.parse::<u64>().ok()
        };
        let (Some(tables), Some(ready), Some(errors)) = (number(0), number(1), number(2)) else {
            return Err("could not read the progress of the initial copy from the new cluster".to_owned());
        };
        Ok(Copied {
            tables,
            ready,
            errors,
        })
    }
}

/// Lets a subscription rest, if there is one. Whoever copies a table would go on to its end: he is ended, and gives the room back.
pub(super) async fn pause(to: &Session) -> Result<(), String> {
    let doing = "disable the subscription";
    match subscription(to, "subenabled").await?.as_deref() {
        Some("t") => run(to, doing, &format!("ALTER SUBSCRIPTION {NAME} DISABLE")).await?,
        Some(_) => {}
        None => return Ok(()),
    }
    let end = format!(
        "SELECT count(pg_terminate_backend(pid, 5000)) FROM pg_stat_subscription WHERE subname = '{NAME}' AND relid IS NOT NULL"
    );
    text(to, doing, &end).await?;
    let begun = "SELECT srrelid::regclass FROM pg_subscription_rel WHERE srsubstate = 'd' AND pg_relation_size(srrelid) > 0";
    for table in asked(to, begun).await?.into_iter().flatten().flatten() {
        asked(to, &format!("VACUUM {table}")).await?;
    }
    Ok(())
}

/// Whether the standbys of that server can keep logical slots.
pub(super) async fn keeps_slots(session: &Session) -> Result<bool, String> {
    let sql = format!(
        "SELECT current_setting('server_version_num')::int >= {}",
        KEEPS_SLOTS * 10_000
    );
    let answer = text(session, "read the server version", &sql).await?;
    Ok(answer.as_deref() == Some("t"))
}

pub(super) async fn unsubscribe(to: &Session) -> Result<(), String> {
    let doing = "drop the subscription";
    if subscription(to, "subname").await?.is_none() {
        return Ok(());
    }
    for sql in [
        format!("ALTER SUBSCRIPTION {NAME} DISABLE"),
        format!("ALTER SUBSCRIPTION {NAME} SET (slot_name = NONE)"),
        format!("DROP SUBSCRIPTION {NAME}"),
    ] {
        run(to, doing, &sql).await?;
    }
    Ok(())
}

/// Drops the slot of a database, whoever still reads from it, and those that its first copy has left.
pub(super) async fn drop_slot(session: &Session, database: &Database) -> Result<(), String> {
    let doing = "drop the upgrade's replication slot";
    let other_side = format!("SELECT to_regclass('{OWN_SCHEMA}.other_side')");
    let of_copies = match text(session, doing, &other_side).await? {
        Some(_) => format!(
            "OR database = current_database() \
             AND slot_name ~ ('^pg_[0-9]+_sync_[0-9]+_' || (SELECT system_id FROM {OWN_SCHEMA}.other_side) || '$')"
        ),
        None => String::new(),
    };
    let ours = format!("slot_name = '{}' {of_copies}", slot_name(database));
    let end = format!(
        "SELECT count(pg_terminate_backend(active_pid)) FROM pg_replication_slots WHERE active_pid IS NOT NULL AND ({ours})"
    );
    let free = format!("SELECT 1 FROM pg_replication_slots WHERE active_pid IS NOT NULL AND ({ours})");
    let begun = tokio::time::Instant::now();
    while text(session, doing, &free).await?.is_some() {
        if begun.elapsed() > WITHIN {
            return Err(format!(
                "could not drop replication slot \"{}\": the slot is still active",
                slot_name(database)
            ));
        }
        text(session, doing, &end).await?;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let gone =
        format!("SELECT count(pg_drop_replication_slot(slot_name)) FROM pg_replication_slots WHERE {ours}");
    text(session, doing, &gone).await.map(drop)
}

/// With nothing under way on that side: what comes back begins here. What was there before came from the other side.
///
/// During a cutover the subscription commits without waiting for disks and standbys; one worker that waited for each of its clients' transactions
/// would not keep up with them. So this waits once for all of them, before clients are told that their rows are on this side.
pub(super) async fn begin_here(session: &Session, database: &Database) -> Result<(), String> {
    let doing = "make the replicated changes durable";
    run(session, doing, "SET synchronous_commit = on").await?;
    run(
        session,
        doing,
        "SELECT pg_logical_emit_message(true, 'pgctl', '')",
    )
    .await?;
    let sql = format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_flush_lsn())",
        slot_name(database)
    );
    run(session, "start reverse replication", &sql).await
}

/// A slot from now on, until this primary is another one; gives its place in the WAL. It waits for transactions that run.
pub(super) async fn make_first_slot(session: &Session, database: &Database) -> Result<Lsn, String> {
    let sql = format!(
        "SELECT lsn FROM pg_create_logical_replication_slot('{}', 'pgoutput')",
        slot_name(database)
    );
    let made = asked(session, &sql).await?;
    let lsn = made.first().and_then(|row| row.first()?.as_deref()?.parse().ok());
    lsn.ok_or_else(|| {
        format!(
            "the replication slot for database \"{}\" has no position",
            database.name
        )
    })
}

/// Has nothing sent that was committed before `end`.
pub(super) async fn begin_at(session: &Session, database: &Database, end: Lsn) -> Result<(), String> {
    let sql = format!(
        "SELECT pg_replication_slot_advance(slot_name, '{end}') FROM pg_replication_slots \
         WHERE slot_name = '{}' AND confirmed_flush_lsn < '{end}'",
        slot_name(database)
    );
    asked(session, &sql).await.map(drop)
}

/// A slot from now on, for the way back.
pub(super) async fn make_slot(session: &Session, database: &Database) -> Result<(), String> {
    let kept = match keeps_slots(session).await? {
        true => ", false, false, true",
        false => "",
    };
    let sql = format!(
        "SELECT pg_create_logical_replication_slot('{}', 'pgoutput'{kept})",
        slot_name(database)
    );
    run(session, "create the slot for reverse replication", &sql).await
}

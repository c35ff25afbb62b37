//! The checks of a restore drill: that the files match the manifest, that recovery reached the expected LSN, that the
//! latest promotion is in the restored data, that `pg_amcheck` finds no corruption, and that `drill_sql` runs.

use super::DrillResult;
use super::error::{DrillError, QueryError};
use super::temp_server::{PORT, TempServer};
use super::temp_server_client::TempServerClient;
use crate::Archive;
use crate::program::{Outcome, run_to_completion};
use pg_formats::Lsn;
use repository::RestorePlan;
use std::path::Path;

/// Returns the LSN at which recovery ended, if that is where `plan` ends and not before `required_lsn`.
pub(super) async fn check_position(
    server: &TempServerClient,
    plan: &RestorePlan,
    required_lsn: Lsn,
    result: &mut DrillResult,
) -> Result<Lsn, DrillError> {
    let reached: Lsn = server.value("SELECT pg_last_wal_replay_lsn()").await?;
    result.reached_lsn = reached.to_string();
    if reached < required_lsn {
        return Err(DrillError::EndedEarly {
            reached,
            expected: required_lsn,
        });
    }
    if let Some(stop) = plan.stop.filter(|stop| stop.compare(reached).is_ne()) {
        return Err(DrillError::MissedTarget {
            reached,
            target: stop.last_record,
        });
    }
    Ok(reached)
}

/// Checks the databases of the promoted server, whose recovery has ended at `reached`.
pub(super) async fn check_data(
    archive: &Archive,
    temp_server: &TempServer,
    server: &TempServerClient,
    reached: Lsn,
    result: &mut DrillResult,
) -> Result<(), DrillError> {
    check_epoch(archive, server, reached, result).await?;
    find_newest_commit(server, result).await?;
    result.amcheck = amcheck(archive, temp_server).await?;
    let query = (archive.view)().drill_sql;
    if !query.is_empty() {
        let server = TempServerClient::connect(temp_server, &(archive.view)().drill_database).await?;
        result.query_rows = server.user_rows(&query).await.map_err(DrillError::DrillSql)?;
    }
    Ok(())
}

/// Checks the restored files against the backup manifest with `pg_verifybackup`. Returns the outcome for the result. A
/// missing program is not an error.
pub(super) async fn verify(archive: &Archive, data: &Path) -> Result<String, DrillError> {
    let mut command = archive.source.low_priority_command("pg_verifybackup");
    // The WAL is replayed next, which is a stricter check than parsing it.
    command.arg("--no-parse-wal").arg("--quiet").arg(data);
    match run_to_completion(command).await.map_err(DrillError::Process)? {
        Outcome::NotInstalled => Ok("not installed".to_owned()),
        Outcome::Succeeded => Ok("ok".to_owned()),
        Outcome::Failed(output) => Err(DrillError::Check {
            program: "pg_verifybackup",
            output,
        }),
    }
}

/// Checks the restored databases for corruption with `pg_amcheck`. A missing program or extension is reported, but is
/// not an error.
async fn amcheck(archive: &Archive, temp_server: &TempServer) -> Result<String, DrillError> {
    let mut command = archive.source.low_priority_command("pg_amcheck");
    command
        // It connects with the names that it reads from the server, so they must not be converted.
        .env("PGCLIENTENCODING", "SQL_ASCII")
        .args(["--all", "--install-missing", "--no-password"])
        .arg(format!("--username={}", temp_server.superuser))
        .arg(format!("--host={}", temp_server.sockets().display()))
        .arg(format!("--port={PORT}"));
    match run_to_completion(command).await.map_err(DrillError::Process)? {
        Outcome::NotInstalled => Ok("not installed".to_owned()),
        Outcome::Succeeded => Ok("ok".to_owned()),
        Outcome::Failed(output)
            if output.contains("is not available") || output.contains("could not open extension control") =>
        {
            Ok("amcheck is not installed".to_owned())
        }
        Outcome::Failed(output) => Err(DrillError::Check {
            program: "pg_amcheck",
            output,
        }),
    }
}

struct RestoredEpoch {
    epoch: u64,
    /// When the primary recorded the epoch.
    at: Option<String>,
}

impl RestoredEpoch {
    async fn read(server: &TempServerClient, query: &str) -> Result<Option<RestoredEpoch>, QueryError> {
        let Some(row) = server.rows(query).await?.optional()? else {
            return Ok(None);
        };
        Ok(Some(RestoredEpoch {
            epoch: row.get("epoch")?,
            at: row.get("at")?,
        }))
    }
}

/// Each new primary records its epoch in the database. Checks that the newest such record was restored, if recovery has
/// passed its LSN.
async fn check_epoch(
    archive: &Archive,
    server: &TempServerClient,
    reached: Lsn,
    result: &mut DrillResult,
) -> Result<(), DrillError> {
    // The epoch and its time, in Unix microseconds, are stored as the values of two sequences.
    let sequence = |name: &str| format!("pg_sequence_last_value(to_regclass('pgctl.{name}'))");
    let mut sources = format!(
        "SELECT {} AS epoch, to_timestamp({} / 1e6) AS at",
        sequence("epoch"),
        sequence("epoch_unix_us")
    );
    // pgctl 0.1 and 0.2 write a table.
    if has_table(server, "pgctl.epochs").await? {
        sources.push_str(" UNION ALL SELECT epoch, at FROM pgctl.epochs");
    }
    let newest = format!(
        "SELECT epoch, at FROM ({sources}) epochs WHERE epoch IS NOT NULL ORDER BY epoch DESC LIMIT 1"
    );
    let Some(newest) = RestoredEpoch::read(server, &newest).await? else {
        return Ok(());
    };
    let restored_epoch = newest.epoch;
    result.newest_epoch = restored_epoch.to_string();
    if let Some(at) = newest.at {
        result.newest_epoch_at = at;
    }
    // Compare with the cluster's latest promotion: its epoch, and the LSN of its record.
    match (archive.view)().promotion {
        Some((epoch, lsn)) if lsn <= reached && restored_epoch < epoch => Err(DrillError::EpochMissing {
            epoch,
            lsn,
            found: restored_epoch,
        }),
        _ => Ok(()),
    }
}

/// Determines how recent the restored data is. The agent's commit probe records the time every second on a primary,
/// regardless of client activity. The probe is called `pulse` in the database and `canary` in the result.
async fn find_newest_commit(server: &TempServerClient, result: &mut DrillResult) -> Result<(), DrillError> {
    if has_table(server, "pgctl.pulse").await? {
        let canary = "SELECT (extract(epoch FROM max(at)) * 1000)::bigint FROM pgctl.pulse";
        result.canary_unix_ms = server.value::<Option<u64>>(canary).await?;
    }
    // The time may be stored in a sequence, in microseconds, instead of the table. The later value counts.
    let in_sequence = "SELECT pg_sequence_last_value(to_regclass('pgctl.pulse_unix_us')) / 1000";
    let in_sequence: Option<u64> = server.value(in_sequence).await?;
    result.canary_unix_ms = result.canary_unix_ms.max(in_sequence);
    let replayed = "SELECT (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint";
    let replayed: Option<u64> = server.value(replayed).await?;
    result.reached_unix_ms = replayed.max(result.canary_unix_ms);
    Ok(())
}

/// Accepts only a table, because a view of that name could run untrusted functions.
async fn has_table(server: &TempServerClient, name: &str) -> Result<bool, QueryError> {
    let exists =
        format!("SELECT EXISTS (SELECT FROM pg_class WHERE oid = to_regclass('{name}') AND relkind = 'r')");
    server.value(&exists).await
}

//! Produces the data directory for `pgctl init --from-repository`: restored, recovered to the target, promoted to an
//! unused timeline, and shut down cleanly.
//!
//! `PlannedCopy` chooses the backup and restores its files. `RestoredCopy`, in this file, runs the recovery. The
//! *source* is the cluster that made the backup, and the copy is a *clone* if the source keeps running.
//!
//! The work is done in a private directory, so no agent can find an unfinished copy. The server accepts no network
//! connections and runs no background workers meanwhile.

mod missing_paths;
mod planned;

pub use missing_paths::{needs_external_path, selects_own_certificate};
pub use planned::{PlannedCopy, TargetArgs};

use super::account::Account;
use super::isolation::{append, comment_out};
use super::temp_server::failure;
use crate::failure::Failure;
use crate::server::unexpected_result;
use agent_core::cluster::ARCHIVE_PARAMETERS;
use missing_paths::disable_missing_paths;
use pg_client::{Row, RowError, Rows, Target};
use pg_conf_files::{Activity, copy_settings};
use pg_formats::{Lsn, TimelineHistory, TimelineId, overrides_setting};
use pg_temp_server::{PORT, TempServer};
use repository::{RecoverySetup, RestorePlan};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The settings of the server during recovery.
const RECOVERY_SETTINGS: [&str; 3] = [
    "restart_after_crash=off",
    // The new timeline's WAL is marked for archiving, and waits for the agent.
    "archive_mode=on",
    "archive_command=",
];

/// Restored files that have not been recovered yet.
pub struct RestoredCopy {
    work_dir: PathBuf,
    server: TempServer,
    account: Option<Account>,
    plan: RestorePlan,
}

/// How to run the server during recovery.
pub struct RecoveryOptions<'a> {
    pub bin_dir: &'a Path,
    pub superuser: &'a str,
    /// The parameters that the new cluster will have. Starting with them shows that this machine can run it.
    pub parameters: BTreeMap<String, String>,
    /// The lowercase names of the parameters that the operator has changed. `ALTER SYSTEM` must not override them.
    pub changed: Vec<String>,
    /// The highest timeline that the source cluster has used or reserved.
    pub highest_timeline: TimelineId,
    /// Whether the source cluster keeps running, so that the copy must stay away from its publishers and archives.
    pub is_clone: bool,
    /// Whether the recorded parameters named a server certificate or key that is missing.
    pub lacks_certificate: bool,
}

impl RecoveryOptions<'_> {
    fn is_changed(&self, name: &str) -> bool {
        self.changed.iter().any(|it| it == name)
    }
}

/// What was disabled in a recovered copy.
pub struct Disabled {
    /// The subscriptions of a clone.
    pub subscriptions: Vec<String>,
    /// The parameters in the server's own files that name a missing path, each with that path.
    pub parameters: Vec<(String, String)>,
}

impl RestoredCopy {
    pub fn data_dir(&self) -> &Path {
        self.server.data_dir()
    }

    /// Recovers the copy and shuts it down.
    pub async fn recover(mut self, options: &RecoveryOptions<'_>) -> Result<Disabled, Failure> {
        let arguments = self
            .prepare(options)
            .map_err(failed("start the restored server"))?;
        eprintln!(
            "replaying WAL; the server's log is \"{}\"",
            self.server.log_path().display()
        );
        let login = Target::socket(&self.work_dir, PORT, options.superuser).with("dbname", "template1");
        let program = options.bin_dir.join("postgres");
        let postgres = || {
            let account = self.account.as_ref();
            let mut command = account.map_or_else(|| Command::new(&program), |it| it.command(&program));
            command.args(&arguments);
            command
        };
        self.server.recover(postgres).await.map_err(failure)?;
        self.check_reached(&login, options.highest_timeline).await?;
        let parameters = disable_missing_paths(&login, self.data_dir(), options.lacks_certificate).await?;
        let subscriptions = if options.is_clone {
            detach_subscriptions(&login).await?
        } else {
            Vec::new()
        };
        self.server
            .shut_down()
            .await
            .map_err(failed("shut down the restored server"))?;
        self.finish_configuration(options)?;
        os_account::open(self.data_dir())
            .and_then(|directory| Ok(nix::unistd::syncfs(directory)?))
            .map_err(failed("flush the restored files"))?;
        Ok(Disabled {
            subscriptions,
            parameters,
        })
    }

    /// Checks that recovery has reached its target, and that the new timeline is unused.
    async fn check_reached(&self, login: &Target, highest_timeline: TimelineId) -> Result<(), Failure> {
        let reached = query(login, REACHED_SQL)
            .await?
            .one()
            .map_err(unexpected_result)?;
        let reached = Reached::from_row(&reached).map_err(unexpected_result)?;
        if reached.timeline.0 <= highest_timeline.0 {
            return Err(Failure::local(format!(
                "the restored server chose timeline {:08X}, which is in use",
                reached.timeline.0
            )));
        }
        super::planning::check_reached(&self.plan, reached.end)?;
        let last_commit = reached
            .last_commit
            .as_deref()
            .unwrap_or("none since the backup began");
        eprintln!("recovered; last replayed commit: {last_commit}");
        Ok(())
    }

    /// Removes the recovery settings, and those that must not apply in the new cluster.
    fn finish_configuration(&self, options: &RecoveryOptions<'_>) -> Result<(), Failure> {
        RecoverySetup::clean_up(self.data_dir()).map_err(failed("remove the recovery settings"))?;
        let uses_archive = |name: &str| ARCHIVE_PARAMETERS.contains(&name) || name == "recovery_end_command";
        self.reset_alter_system(|name| options.is_changed(name) || (options.is_clone && uses_archive(name)))
            .map_err(failed("write postgresql.auto.conf"))?;
        if options.is_clone {
            append(&self.data_dir().join("postgresql.conf"), &archiving_off_lines())
                .map_err(failed("write postgresql.conf"))?;
        }
        Ok(())
    }

    /// Disables the selected parameters in `postgresql.auto.conf`, which overrides all other files.
    fn reset_alter_system(&self, is_selected: impl Fn(&str) -> bool) -> std::io::Result<()> {
        comment_out(&self.data_dir().join("postgresql.auto.conf"), |(name, _)| {
            is_selected(name)
        })
    }

    /// Returns the server's arguments. This is its first start, so it has its own configuration.
    fn prepare(&self, options: &RecoveryOptions<'_>) -> std::io::Result<Vec<String>> {
        self.reserve_timelines_up_to(options.highest_timeline)?;
        self.write_parameters(options)?;
        // Only the server's account can reach the socket.
        let hba_file = self.work_dir.join("pg_hba.conf");
        os_account::write(&hba_file, "local all all trust\n")?;
        self.server_arguments(&hba_file)
    }

    /// PostgreSQL is promoted to the first timeline that has no history file.
    fn reserve_timelines_up_to(&self, highest: TimelineId) -> std::io::Result<()> {
        for timeline in self.plan.timeline.0 + 1..=highest.0 {
            let path = self.data_dir().join(format!("pg_wal/{timeline:08X}.history"));
            os_account::write(path, TimelineHistory::PLACEHOLDER)?;
        }
        Ok(())
    }

    /// Writes those of the new cluster's parameters that can apply during recovery.
    fn write_parameters(&self, options: &RecoveryOptions<'_>) -> std::io::Result<()> {
        let mut parameters = options.parameters.clone();
        parameters.retain(|name, value| can_apply_in_recovery(name, value));
        // The file also has the recovery settings, so the parameters that are excluded above are reset later.
        self.reset_alter_system(|name| options.is_changed(name) && parameters.contains_key(name))?;
        let lines: Vec<String> = parameters
            .iter()
            .map(|(name, value)| setting_line(name, value))
            .collect();
        append(&self.data_dir().join("pgctl.conf"), &lines.concat())
    }

    fn server_arguments(&self, hba_file: &Path) -> std::io::Result<Vec<String>> {
        // The last value of a parameter applies.
        let isolation = pg_temp_server::isolation().into_iter();
        let mut arguments = Vec::from_iter(isolation.map(|(name, value)| format!("--{name}={value}")));
        arguments.extend(RECOVERY_SETTINGS.map(|setting| format!("--{setting}")));
        let origin_limit = pg_temp_server::origin_limit_of(self.data_dir())?;
        arguments.push(format!("--{origin_limit}={}", pg_temp_server::MOST_ORIGINS));
        arguments.push(format!("--hba_file={}", hba_file.display()));
        Ok(arguments)
    }
}

fn can_apply_in_recovery(name: &str, value: &str) -> bool {
    overrides_setting(name, value).is_none()
        && !name.starts_with("archive_")
        && !name.starts_with("recovery_")
        && name != "restore_command"
}

fn setting_line(name: &str, value: &str) -> String {
    format!("{name} = {}\n", pg_quote::setting(value))
}

/// Returns the end of a clone's `postgresql.conf`.
fn archiving_off_lines() -> String {
    let settings = copy_settings(&BTreeMap::new()).into_iter();
    let archiving = settings.filter(|it| it.activity == Activity::Archiving);
    let lines = String::from_iter(archiving.map(|it| setting_line(it.name, &it.value)));
    format!("\n# A clone must not use its source's archive.\n{lines}restore_command = ''\n")
}

/// A WAL file's name begins with its timeline, in hexadecimal.
const REACHED_SQL: &str = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint AS timeline, \
    pg_last_xact_replay_timestamp() AS last_commit, pg_last_wal_replay_lsn() AS end_lsn";

/// Where a recovery has ended.
struct Reached {
    /// The timeline to which the server was promoted.
    timeline: TimelineId,
    /// The time of the last replayed commit, if there was one.
    last_commit: Option<String>,
    /// The end of the replayed WAL.
    end: Lsn,
}

impl Reached {
    fn from_row(row: &Row) -> Result<Reached, RowError> {
        Ok(Reached {
            timeline: row.get("timeline")?,
            last_commit: row.get("last_commit")?,
            end: row.get("end_lsn")?,
        })
    }
}

/// Keeps a clone from consuming or dropping the replication slots of its source's subscriptions.
async fn detach_subscriptions(login: &Target) -> Result<Vec<String>, Failure> {
    let listing = "SELECT datname, subname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid";
    let mut names = Vec::new();
    for row in query(login, listing).await? {
        let database: String = row.get("datname").map_err(unexpected_result)?;
        let name: String = row.get("subname").map_err(unexpected_result)?;
        let alter = format!("ALTER SUBSCRIPTION {}", pg_quote::identifier(&name));
        let sql = format!("SET TRANSACTION READ WRITE; {alter} DISABLE; {alter} SET (slot_name = NONE)");
        query(&login.clone().with("dbname", &database), &sql).await?;
        names.push(name);
    }
    Ok(names)
}

pub(super) async fn query(login: &Target, sql: &str) -> Result<Rows, Failure> {
    let mut connection = login
        .connect()
        .await
        .map_err(failed("log in to the restored server"))?;
    let rows = connection
        .command(sql)
        .await
        .map_err(failed("query the restored server"))?;
    connection.close().await;
    Ok(rows)
}

fn failed<E: Display>(action: &'static str) -> impl FnOnce(E) -> Failure {
    move |error| Failure::local(format!("could not {action}: {error}"))
}

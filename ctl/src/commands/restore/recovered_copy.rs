//! Produces the data directory for `pgctl init --from-repository`: restored, recovered to the target, promoted to an
//! unused timeline, and shut down cleanly.
//!
//! The work is done in a private directory, so no agent can find an unfinished copy. The server accepts no network
//! connections and runs no background workers meanwhile.

use super::account::{Account, ChosenBy};
use super::files::FileRestore;
use super::isolation::{append, comment_out};
use super::planning::{PreparedPlan, plan_restore};
use super::recovery_config::Purpose;
use super::request::{TargetOptions, parse_target_time};
use super::tablespaces;
use super::temp_server::failure;
use crate::failure::Failure;
use crate::repositories::OpenedRepository;
use crate::server::unexpected_result;
use agent_core::cluster::ARCHIVE_PARAMETERS;
use pg_client::{Row, RowError, Rows, Target};
use pg_conf_files::{Activity, copy_settings};
use pg_formats::{Lsn, TimelineHistory, TimelineId, overrides_setting};
use pg_temp_server::{PORT, TempServer};
use repository::{RecoverySetup, RestorePlan, TablespaceMapping, TablespaceRemap};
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

/// The options that select the restored state.
#[derive(Debug, Clone, clap::Args)]
#[group(requires = "from_repository")]
pub struct TargetArgs {
    /// Recovery target time, with a time zone [default: the end of the archive]
    #[arg(long, value_name = "TIME", conflicts_with_all = ["to_lsn", "to_name", "to_immediate"])]
    to_time: Option<String>,
    /// Recovery target LSN
    #[arg(long, value_name = "LSN", conflicts_with_all = ["to_name", "to_immediate"])]
    to_lsn: Option<Lsn>,
    /// Recovery target name, created with pg_create_restore_point
    #[arg(long, value_name = "NAME", conflicts_with = "to_immediate")]
    to_name: Option<String>,
    /// Stop recovery at the end of the backup
    #[arg(long)]
    to_immediate: bool,
    /// Backup to restore, which must have ended before the target [default: the newest such backup]
    #[arg(long, value_name = "BACKUP")]
    backup: Option<String>,
    /// Recovery target timeline [default: the one that contains the target]
    #[arg(long, value_name = "NUMBER")]
    timeline: Option<u32>,
    /// Relocate the tablespace with path or OID OLD to NEW (repeatable)
    #[arg(long, value_name = "OLD=NEW")]
    tablespace_map: Vec<TablespaceRemap>,
}

impl TargetArgs {
    /// Whether recovery runs to the end of the archive.
    pub fn is_end(&self) -> bool {
        self.to_time.is_none()
            && self.to_lsn.is_none()
            && self.to_name.is_none()
            && !self.to_immediate
            && self.timeline.is_none()
    }

    /// Returns `--to-time` in microseconds since the Unix epoch.
    pub fn time(&self) -> Result<Option<i64>, Failure> {
        self.to_time.as_deref().map(parse_target_time).transpose()
    }
}

/// A restore whose backup and WAL have been chosen.
pub struct PlannedCopy {
    config: PathBuf,
    tablespace_map: Vec<TablespaceRemap>,
    /// Whether the operator has chosen the timeline.
    has_timeline: bool,
    planned: PreparedPlan,
}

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

/// Returns whether a parameter names a path that the server needs and that a backup does not contain.
pub fn needs_external_path(name: &str, value: &str) -> bool {
    let is_for_tls = name.starts_with("ssl_") && (name.ends_with("_file") || name.ends_with("_dir"));
    (is_for_tls || matches!(name, "krb_server_keyfile" | "log_directory")) && value.starts_with('/')
}

/// Returns whether a parameter keeps the agent from supplying the server's certificate. If the operator's certificate or
/// key is missing, all of these must be removed together.
pub fn selects_own_certificate(name: &str, value: &str) -> bool {
    match name {
        "ssl" => !matches!(value.to_ascii_lowercase().as_str(), "off" | "false" | "no" | "0"),
        _ => matches!(name, "ssl_cert_file" | "ssl_key_file"),
    }
}

impl PlannedCopy {
    /// Plans the restore. `config` is a file that lists the repository, for a server that runs as the caller.
    pub async fn new(target: &TargetArgs, source: &OpenedRepository, config: &Path) -> Result<Self, Failure> {
        let TargetArgs {
            to_time,
            to_lsn,
            to_name,
            to_immediate,
            backup,
            timeline,
            tablespace_map,
        } = target.clone();
        let options = TargetOptions {
            to_time,
            to_lsn,
            to_name,
            to_immediate,
            backup,
            timeline,
            ..TargetOptions::default()
        };
        let sources = super::incarnation::Sources {
            first: source.clone(),
            others: Vec::new(),
        };
        let planned = plan_restore(&options.into_target()?, &sources, None).await?;
        Ok(PlannedCopy {
            config: config.to_owned(),
            tablespace_map,
            has_timeline: timeline.is_some(),
            planned,
        })
    }

    /// Shows that a working directory may be overwritten and deleted.
    const WORK_DIR_MARKER: &'static str = "created-by-pgctl";

    pub fn major_version(&self) -> u32 {
        self.planned.entry.server_version / 10_000
    }

    /// Returns the timeline that recovery follows, unless the operator has chosen it.
    pub fn default_timeline(&self) -> Option<TimelineId> {
        (!self.has_timeline).then_some(self.planned.plan.timeline)
    }

    pub fn describe(&self) -> Vec<String> {
        self.planned.describe()
    }

    /// Checks that the files can be restored into `work_dir/data`. Returns the tablespace locations.
    pub fn check(&self, work_dir: &Path) -> Result<Vec<TablespaceMapping>, Failure> {
        pg_temp_server::check_socket_dir(work_dir).map_err(failed("use the data directory's path"))?;
        let has_files = std::fs::read_dir(work_dir).is_ok_and(|mut it| it.next().is_some());
        if has_files && !work_dir.join(Self::WORK_DIR_MARKER).exists() {
            return Err(Failure::local(format!(
                "cannot restore into directory \"{}\": it has files that this command did not create; move it away",
                work_dir.display()
            )));
        }
        let server = TempServer::in_dir(work_dir);
        let mappings = tablespaces::map_locations(&self.tablespace_map, &self.planned)?;
        tablespaces::check(
            server.data_dir(),
            has_earlier_attempt(&server),
            &self.tablespace_map,
            &self.planned,
            &mappings,
        )?;
        Ok(mappings)
    }

    /// Restores the files into `work_dir/data`, reusing those of an interrupted attempt.
    pub async fn restore(self, work_dir: &Path) -> Result<RestoredCopy, Failure> {
        let account = Account::resolve(None, None)?;
        let mappings = self.check(work_dir)?;
        match &account {
            Some(account) => account.provide_dir(work_dir, ChosenBy::User)?,
            None => std::fs::create_dir_all(work_dir).map_err(failed("create the working directory"))?,
        }
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        os_account::set_permissions(work_dir, private).map_err(failed("protect the working directory"))?;
        os_account::write(work_dir.join(Self::WORK_DIR_MARKER), "")
            .map_err(failed("mark the working directory"))?;
        let server = TempServer::in_dir(work_dir);
        tablespaces::describe(&mappings).for_each(|line| eprintln!("{line}"));
        let restore = FileRestore {
            config: &self.config,
            planned: &self.planned,
            mappings: &mappings,
            account: account.as_ref(),
            purpose: Purpose::Node { socket_dir: work_dir },
            delta: has_earlier_attempt(&server),
        };
        restore.run(server.data_dir()).await?;
        Ok(RestoredCopy {
            work_dir: work_dir.to_owned(),
            server,
            account,
            plan: self.planned.plan,
        })
    }
}

fn has_earlier_attempt(server: &TempServer) -> bool {
    server.data_dir().join("global/pg_control").exists()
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
        let parameters = self
            .disable_missing_paths(&login, options.lacks_certificate)
            .await?;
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

    /// Comments out the operator's lines that name a missing certificate or directory, with which the server would not
    /// start. The agent then supplies its own.
    async fn disable_missing_paths(
        &self,
        login: &Target,
        lacks_certificate: bool,
    ) -> Result<Vec<(String, String)>, Failure> {
        let rows = query(login, FILE_SETTINGS_SQL).await?;
        let mut own_lines = rows.read(FileSetting::from_row).map_err(unexpected_result)?;
        own_lines.retain(|line| {
            Path::new(&line.file).starts_with(self.data_dir()) && !line.file.ends_with("/pgctl.conf")
        });
        // Only the last line for a parameter takes effect.
        let effective: BTreeMap<_, _> = own_lines.iter().map(|line| (&line.name, line)).collect();
        let lacks_certificate = lacks_certificate
            || effective
                .values()
                .any(|line| line.names_missing_path() && line.selects_certificate());
        let mut disabled = Vec::new();
        for line in &own_lines {
            let setting = (line.name.clone(), line.value.clone());
            let is_missing = line.names_missing_path();
            if is_missing || (lacks_certificate && line.selects_certificate()) {
                comment_out(Path::new(&line.file), |found| *found == setting)
                    .map_err(failed("edit a configuration file"))?;
            }
            if is_missing && effective[&line.name].value == line.value {
                disabled.push(setting);
            }
        }
        Ok(disabled)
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

/// A row that only reports an error has NULLs.
const FILE_SETTINGS_SQL: &str = "SELECT lower(name) AS name, setting, sourcefile FROM pg_file_settings \
    WHERE (name, setting, sourcefile) IS NOT NULL";

/// A line of a configuration file, as the server has read it.
struct FileSetting {
    name: String,
    value: String,
    file: String,
}

impl FileSetting {
    fn from_row(row: &Row) -> Result<FileSetting, RowError> {
        Ok(FileSetting {
            name: row.get("name")?,
            value: row.get("setting")?,
            file: row.get("sourcefile")?,
        })
    }

    fn names_missing_path(&self) -> bool {
        needs_external_path(&self.name, &self.value) && !Path::new(&self.value).exists()
    }

    fn selects_certificate(&self) -> bool {
        selects_own_certificate(&self.name, &self.value)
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

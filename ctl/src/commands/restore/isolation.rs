//! Keeps the server in a restored directory (a *copy*) from acting as production, until the user removes one file.
//!
//! That file is `pgctl.copy.conf` ([`COPY_FILE`]). Each `CopySetting` in it turns off an `Activity`, such as
//! subscriptions or scheduled jobs. The *publisher block* also keeps the copy from connecting to a publisher, where
//! `DROP SUBSCRIPTION` would drop the slot that production uses.

use super::account::Account;
use super::launch::shell_word;
use pg_conf_files::{
    Activity, COPY_FILE, CopySetting, SettingLine, copy_settings, other_libraries, publisher_block,
    server_lines,
};
use pg_formats::parse_setting;
use repository::RecoverySetup;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

const AUTO_CONF: &str = "postgresql.auto.conf";
const HEADING: &str =
    "# Written by pgctl restore. Remove this file and restart the server if it replaces production.\n";

/// Returns the settings that the server in `data_dir` would have without [`COPY_FILE`].
pub fn original_settings(data_dir: &Path) -> BTreeMap<String, String> {
    let lines = server_lines(data_dir).into_iter();
    let original = lines.filter(|line| !line.file.ends_with(COPY_FILE));
    original.map(|line| (line.name, line.value)).collect()
}

/// Returns the settings for a copy of a server that has the settings `original`, if the user can run statements in it.
pub fn settings_for_users(original: &BTreeMap<String, String>) -> Vec<CopySetting> {
    [vec![publisher_block::setting(original)], copy_settings(original)].concat()
}

/// Returns the `recovery_end_command` of a copy.
pub(super) fn end_command() -> String {
    format!(
        "{}; {}",
        RecoverySetup::end_command(),
        publisher_block::create_command()
    )
}

/// Writes [`COPY_FILE`]. Returns the settings that turn off archiving, which must outlast that file: the copy may write to
/// production's archive only once it owns it.
pub(super) fn isolate(data_dir: &Path) -> io::Result<Vec<CopySetting>> {
    let settings = settings_for_users(&original_settings(data_dir)).into_iter();
    let (archiving, in_file): (Vec<_>, Vec<_>) = settings.partition(|it| it.activity == Activity::Archiving);
    let text = String::from_iter(in_file.iter().map(|it| line(it.name, &it.value)));
    let at_promotion = line("recovery_end_command", &end_command());
    os_account::write(data_dir.join(COPY_FILE), format!("{HEADING}{text}{at_promotion}"))?;

    include_copy_file(data_dir, &in_file)?;
    Ok(archiving)
}

/// Includes [`COPY_FILE`], which has `settings`, at the end of `postgresql.conf`. A value from `ALTER SYSTEM` would
/// override the file, so it moves to a line before the inclusion.
fn include_copy_file(data_dir: &Path, settings: &[CopySetting]) -> io::Result<()> {
    let is_in_file = |name: &str| settings.iter().any(|it| it.name == name);
    let auto_conf = data_dir.join(AUTO_CONF);
    let altered: Vec<SettingLine> = pg_conf_files::setting_lines(&auto_conf);
    let overriding = altered.iter().filter(|it| is_in_file(&it.name));
    let moved = String::from_iter(overriding.map(|it| line(&it.name, &it.value)));
    append(
        &data_dir.join("postgresql.conf"),
        &format!("\n{moved}include_if_exists '{COPY_FILE}'\n"),
    )?;
    if !moved.is_empty() {
        comment_out(&auto_conf, |(name, _)| is_in_file(name))?;
    }
    Ok(())
}

fn line(name: &str, value: &str) -> String {
    format!("{name} = {}\n", pg_quote::setting(value))
}

/// Lets clients into a copy of a cluster that rejected them at the time of the backup, during a major upgrade.
pub(super) fn admit_clients(data_dir: &Path, original: &BTreeMap<String, String>) -> io::Result<()> {
    if original.get("pgctl.clients").is_some_and(|it| it == "refused") {
        os_account::write(
            data_dir.join("pgctl.clients.conf"),
            "pgctl.clients = 'admitted'\n",
        )?;
        // `pg_hba.conf` rejects the databases in this list, which must not be empty.
        os_account::write(data_dir.join("pgctl.refused"), "pgctl_no_such_database\n")?;
    }
    Ok(())
}

pub(super) fn append(file: &Path, text: &str) -> io::Result<()> {
    let mut file = os_account::scope(|| std::fs::File::options().append(true).create(true).open(file))?;
    io::Write::write_all(&mut file, text.as_bytes())
}

/// Comments out the lines of a configuration file whose name and value are selected.
pub(super) fn comment_out(file: &Path, is_selected: impl Fn(&(String, String)) -> bool) -> io::Result<()> {
    let mut edited = Vec::new();
    for line in os_account::read(file)?.split_inclusive(|byte| *byte == b'\n') {
        let matches = parse_setting(&String::from_utf8_lossy(line)).is_some_and(|it| is_selected(&it));
        if matches {
            edited.push(b'#');
        }
        edited.extend_from_slice(line);
    }
    os_account::write(file, edited)
}

/// What is turned off in a restored directory.
#[derive(Serialize)]
pub(super) struct Report {
    turned_off: Vec<&'static str>,
    /// The command that turns on subscriptions and jobs from the server's next start.
    turn_on: String,
    /// The preloaded libraries of which pgctl does not know whether they run jobs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    other_libraries: Vec<String>,
    /// Whether the source's own settings isolate it, because it was made from a restored copy.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    source_is_isolated: bool,
    /// Whether `DROP SUBSCRIPTION` may reach a publisher, because a role or database has its own `dynamic_library_path`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    may_reach_publishers: bool,
}

impl Report {
    pub(super) fn of(data_dir: &Path, account: Option<&Account>) -> Report {
        let original = original_settings(data_dir);
        let activities = BTreeSet::from_iter(copy_settings(&original).iter().map(|it| it.activity));
        let sudo = account.map(Account::sudo).unwrap_or_default();
        Report {
            source_is_isolated: publisher_block::is_required(&original),
            may_reach_publishers: publisher_block::may_be_overridden(data_dir).unwrap_or(true),
            turned_off: activities.into_iter().map(Activity::name).collect(),
            turn_on: format!("{sudo}rm {}", shell_word(&data_dir.join(COPY_FILE))),
            other_libraries: other_libraries(&original)
                .into_iter()
                .map(str::to_owned)
                .collect(),
        }
    }

    pub(super) fn print(&self) {
        eprintln!("turned off in this copy: {}", self.turned_off.join(", "));
        eprintln!(
            "if the copy replaces production, turn on subscriptions and jobs for its next start with: {}",
            self.turn_on
        );
        if self.source_is_isolated {
            eprintln!(
                "the source is itself an isolated copy, so also append production's max_logical_replication_workers, \
                 dynamic_library_path, shared_preload_libraries and scheduler settings to postgresql.auto.conf"
            );
        }
        eprintln!(
            "to drop a subscription in this copy, first run ALTER SUBSCRIPTION with DISABLE, and with \
             SET (slot_name = NONE)"
        );
        if self.may_reach_publishers {
            eprintln!(
                "warning: a role or database may have its own dynamic_library_path, with which DROP SUBSCRIPTION \
                 would drop the slot of production; find it with \\drds in psql, and reset it in this copy"
            );
        }
        eprintln!("WAL is archived again once a cluster with a repository adopts the directory");
        if !self.other_libraries.is_empty() {
            eprintln!(
                "still preloaded: {}; if one of these runs jobs, restore with --without-libraries",
                limits::one_line(&self.other_libraries.join(", "))
            );
        }
    }
}

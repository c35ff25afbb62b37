//! The backups of a cluster that `pgctl init` creates with a repository: their schedules, and the first one.

use super::node_file::NodeFile;
use crate::commands::backup::create;
use crate::commands::select_agent::NodeSelection;
use crate::session::Session;
use proto::control::Settings;
use std::collections::BTreeMap;

/// A cluster setting that `pgctl init` stores to schedule a job.
struct Schedule {
    key: &'static str,
    value: &'static str,
    /// Explains `value` to the user.
    meaning: &'static str,
}

/// None of these jobs deletes anything.
const SCHEDULES: [Schedule; 4] = [
    Schedule {
        key: "backup_schedule",
        value: "0 2 * * *",
        meaning: "a backup every day at 02:00 UTC",
    },
    Schedule {
        key: "backup_full_every",
        value: "7",
        meaning: "one in seven is full",
    },
    Schedule {
        key: "verify_schedule",
        value: "0 4 * * *",
        meaning: "verification every day at 04:00 UTC",
    },
    Schedule {
        key: "drill_schedule",
        value: "0 6 * * sun",
        meaning: "a restore drill, Sundays at 06:00 UTC",
    },
];

/// Scheduled only with `--retention`.
const EXPIRATION: Schedule = Schedule {
    key: "expire_schedule",
    value: "0 3 * * *",
    meaning: "expiration every day at 03:00 UTC",
};

fn schedules(has_retention: bool) -> impl Iterator<Item = Schedule> {
    SCHEDULES.into_iter().chain(has_retention.then_some(EXPIRATION))
}

pub(super) fn add_schedules(settings: &mut BTreeMap<String, String>, has_retention: bool) {
    for schedule in schedules(has_retention) {
        settings.insert(schedule.key.to_owned(), schedule.value.to_owned());
    }
}

/// Takes the first backup, and returns whether it is complete. The cluster exists either way, so a failure is a warning.
pub(super) async fn take_first(session: &Session, node: &str) -> bool {
    let taken = async {
        let cluster = session.cluster().await?;
        let agent = NodeSelection::named(node).connect_in(session, &cluster).await?;
        create::take_full(session, agent).await
    };
    let result = taken.await;
    match &result {
        Ok(id) => eprintln!("The first backup, {id}, is complete."),
        Err(failure) => eprintln!("warning: could not take the first backup: {}", failure.message()),
    }
    result.is_ok()
}

/// `settings` are the cluster's, if it is running.
pub(super) fn print_schedules(file: &NodeFile, settings: Option<&Settings>, has_retention: bool) {
    eprintln!("These jobs are scheduled; change them with \"pgctl config set\":");
    for Schedule {
        key,
        value: initial,
        meaning,
    } in schedules(has_retention)
    {
        let setting = settings.and_then(|all| all.settings.iter().find(|it| it.key == key));
        let value = setting.map_or(initial, |it| &it.value);
        let meaning = if value == initial { meaning } else { "" };
        eprintln!("  {:<30}{meaning}", format!("{key}='{value}'"));
    }
    if has_retention {
        return;
    }
    eprintln!(
        "Nothing is ever deleted, so the repository grows. To keep 14 days, add\n  \
         retention = {{ within = \"14d\" }}\n\
         to [[archive.repositories]] in {} on every node, and run\n  \
         sudo systemctl reload pgctl-agent\n  \
         sudo pgctl config set expire_schedule='0 3 * * *'",
        file.path().display()
    );
}

/// Says what remains to be done if `init` has taken no backup. `has_data` means that it found a database.
pub(super) fn print_missing_backup(has_data: bool) {
    eprintln!("No backup was taken. Once the server is running, take one:");
    if has_data {
        eprintln!("  sudo pgctl restart --pending    # if the server's archive_mode was not \"always\"");
    }
    eprintln!("  sudo pgctl backup create");
}

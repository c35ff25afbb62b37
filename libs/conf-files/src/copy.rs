//! The one list of settings that keep a copy of a server from acting as the original. Restores, clones, drills and the
//! temporary servers of upgrades all use it.

use std::collections::BTreeMap;

/// Something with which a copy would affect other systems.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Activity {
    /// A copy would consume the original's replication slots, and the original would miss those changes.
    Subscriptions,
    /// The background workers of extensions.
    Jobs,
    /// A copy would write to the original's WAL archive, or delete from it.
    Archiving,
}

impl Activity {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Activity::Subscriptions => "subscriptions",
            Activity::Jobs => "scheduled jobs",
            Activity::Archiving => "WAL archiving",
        }
    }
}

/// A parameter with the value that it has in a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CopySetting {
    pub activity: Activity,
    pub name: &'static str,
    pub value: String,
}

/// The file in a restored data directory that turns off subscriptions and jobs.
pub const COPY_FILE: &str = "pgctl.copy.conf";
pub const PRELOADED: &str = "shared_preload_libraries";
pub(crate) const WORKERS: &str = "max_logical_replication_workers";

const CORE: [(Activity, &str, &str); 6] = [
    (Activity::Subscriptions, WORKERS, "0"),
    (Activity::Archiving, "archive_mode", "off"),
    (Activity::Archiving, "archive_command", ""),
    (Activity::Archiving, "pgctl.archive_command", ""),
    (Activity::Archiving, "archive_cleanup_command", ""),
    (Activity::Archiving, "recovery_end_command", ""),
];

/// Libraries with the parameters that stop their jobs.
const SCHEDULERS: [(&str, &str, &str); 2] = [
    ("pg_partman_bgw", "pg_partman_bgw.dbname", ""),
    ("timescaledb", "timescaledb.max_background_workers", "0"),
];

/// Libraries whose workers have no such parameter. Their tables can be read without them, so they are not preloaded.
/// `pg_cron` has one only from version 1.6, and a backup does not show the library's version.
const UNSTOPPABLE: [&str; 5] = ["pg_cron", "pglogical", "pgactive", "pg_net", "pg_squeeze"];

/// Returns the settings for a copy of a server that has the settings `original`.
#[must_use]
pub fn copy_settings(original: &BTreeMap<String, String>) -> Vec<CopySetting> {
    let setting = |activity, name, value: &str| CopySetting {
        activity,
        name,
        value: value.to_owned(),
    };
    let preloaded = preloaded(original);
    let mut settings = Vec::from(CORE.map(|(activity, name, value)| setting(activity, name, value)));
    for (library, name, value) in SCHEDULERS {
        if preloaded.iter().any(|entry| library_name(entry) == library) {
            settings.push(setting(Activity::Jobs, name, value));
        }
    }
    let (removed, kept): (Vec<&str>, _) = preloaded
        .into_iter()
        .partition(|entry| UNSTOPPABLE.contains(&library_name(entry)));
    if !removed.is_empty() {
        settings.push(setting(Activity::Jobs, PRELOADED, &kept.join(",")));
    }
    settings
}

/// Returns the preloaded libraries that [`copy_settings`] does not affect.
#[must_use]
pub fn other_libraries(original: &BTreeMap<String, String>) -> Vec<&str> {
    let is_listed = |name: &&str| UNSTOPPABLE.contains(name) || SCHEDULERS.iter().any(|it| it.0 == *name);
    let names = preloaded(original).into_iter().map(library_name);
    names.filter(|name| !is_listed(name)).collect()
}

fn preloaded(settings: &BTreeMap<String, String>) -> Vec<&str> {
    let entries = settings
        .get(PRELOADED)
        .into_iter()
        .flat_map(|list| list.split(','));
    entries.map(str::trim).filter(|entry| !entry.is_empty()).collect()
}

/// Removes the quotes, the directory and the suffix from an entry of [`PRELOADED`].
fn library_name(entry: &str) -> &str {
    let path = entry.trim_matches('"');
    let file = path.rsplit('/').next().unwrap_or(path);
    file.strip_suffix(".so").unwrap_or(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jobs(libraries: &str) -> Vec<String> {
        let original = BTreeMap::from([(PRELOADED.to_owned(), libraries.to_owned())]);
        let settings = copy_settings(&original).into_iter();
        let jobs = settings.filter(|it| it.activity == Activity::Jobs);
        jobs.map(|it| format!("{}={}", it.name, it.value)).collect()
    }

    #[test]
    fn libraries_are_recognized_in_every_spelling() {
        for spelling in [
            "timescaledb",
            " \"timescaledb\" , auto_explain",
            "$libdir/timescaledb.so",
        ] {
            assert_eq!(
                jobs(spelling),
                ["timescaledb.max_background_workers=0"],
                "{spelling}"
            );
        }
        assert_eq!(jobs("pg_cronies"), [""; 0]);
    }

    #[test]
    fn a_library_whose_workers_cannot_be_stopped_is_not_preloaded() {
        assert_eq!(
            jobs("auto_explain, pglogical,\"$libdir/mine\""),
            ["shared_preload_libraries=auto_explain,\"$libdir/mine\""]
        );
        let original = BTreeMap::from([(PRELOADED.to_owned(), "pg_net,mine,pg_cron".to_owned())]);
        assert_eq!(other_libraries(&original), ["mine"]);
    }
}

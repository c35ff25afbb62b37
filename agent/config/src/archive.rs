//! Parses the `[archive]` section of `node.toml`, which lists the *repositories*: the directories or buckets that store
//! WAL and backups.

use super::reader::Reader;
use repository::RepositoryConfig;
use std::collections::BTreeSet;
use std::num::NonZeroUsize;

const REPOSITORIES: &str = "archive.repositories";
const WORKERS: &str = "archive.workers";
const MAX_WORKERS: usize = 256;

/// Returns the number of backup workers, if it is set. Records a problem in `reader` if it is invalid.
pub(super) fn workers(reader: &mut Reader) -> Option<NonZeroUsize> {
    let workers = reader.scalar(WORKERS)?.parse::<NonZeroUsize>().ok();
    let workers = workers.filter(|workers| workers.get() <= MAX_WORKERS);
    if workers.is_none() {
        reader.reject_value(WORKERS);
    }
    workers
}

/// Returns the valid entries, and records a problem in `reader` for each of the others.
pub(super) fn repositories(reader: &mut Reader) -> Vec<RepositoryConfig> {
    let mut valid_entries: Vec<RepositoryConfig> = Vec::new();
    let mut names = BTreeSet::new();
    for (index, entry) in reader.list(REPOSITORIES).into_iter().enumerate() {
        let parsed = entry
            .try_deserialize::<RepositoryConfig>()
            .map_err(|error| redact::toml_error(&error.to_string()))
            .and_then(|repository| {
                repository
                    .check()
                    .map(|()| repository)
                    .map_err(|error| error.to_string())
            });
        match parsed {
            Ok(repository) if !names.insert(repository.name.clone()) => {
                let text = format!("repository name \"{}\" is listed twice", repository.name);
                reader.add_problem(REPOSITORIES, text);
            }
            Ok(repository)
                if let Some(other) = valid_entries.iter().find(|it| it.has_location_of(&repository)) =>
            {
                let text = format!(
                    "repositories \"{}\" and \"{}\" have the same location",
                    other.name, repository.name
                );
                reader.add_problem(REPOSITORIES, text);
            }
            Ok(repository) => valid_entries.push(repository),
            Err(error) => reader.add_problem(REPOSITORIES, format!("entry {}: {error}", index + 1)),
        }
    }
    valid_entries
}

/// Formats the repositories for `--dump-config`, without secrets.
pub(super) fn to_toml(repositories: &[RepositoryConfig]) -> toml::Value {
    let entries = repositories
        .iter()
        .filter_map(|repository| toml::Value::try_from(repository).ok());
    toml::Value::Array(entries.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigError, Loaded, parse};

    const BASE_CONFIG: &str = r#"
[node]
name = "n1"
state_dir = "/var/lib/pgctl"
[cluster]
name = "demo"
members = [{ name = "n1", peer = "10.0.0.1:7432" }]
[postgres]
data_dir = "/var/lib/postgresql/demo"
listen = "10.0.0.1:5432"
"#;

    fn read(archive: &str) -> Result<Loaded, ConfigError> {
        parse("node.toml", &format!("{BASE_CONFIG}{archive}"), [])
    }

    #[test]
    fn workers_are_optional_and_bounded() {
        let workers =
            |text: &str| read(text).map(|loaded| loaded.config.backup_workers.map(NonZeroUsize::get));
        assert_eq!(workers("").ok(), Some(None));
        assert_eq!(workers("[archive]\nworkers = 12\n").ok(), Some(Some(12)));
        for value in ["0", "257", "-1", "\"many\""] {
            let error = workers(&format!("[archive]\nworkers = {value}\n")).expect_err(value);
            assert!(error.to_string().contains("1 to 256"), "{error}");
        }
    }

    const TWO_REPOSITORIES: &str = r#"
[[archive.repositories]]
name = "near"
path = "/srv/pgctl"
[[archive.repositories]]
name = "far"
s3 = { bucket = "b", prefix = "pg", access_key_id = "id", secret_access_key = "hunter2" }
compression = "lz4"
key_file = "/etc/pgctl/repository.key"
"#;

    #[test]
    fn parses_and_dumps_repositories_without_secrets() {
        let loaded = read(TWO_REPOSITORIES).expect("the configuration is valid");
        let names: Vec<&str> = loaded
            .config
            .repositories
            .iter()
            .map(|it| it.name.as_str())
            .collect();
        assert_eq!(names, ["near", "far"]);
        let dumped = to_toml(&loaded.config.repositories).to_string();
        assert!(
            dumped.contains("/srv/pgctl") && dumped.contains("repository.key"),
            "{dumped}"
        );
        assert!(!dumped.contains("hunter2"), "{dumped}");
        assert!(!format!("{:?}", loaded.config).contains("hunter2"));
    }

    #[test]
    fn reports_errors_without_secrets() {
        // Each case is an invalid section, and a word that its error message must contain.
        for (archive, word) in [
            (TWO_REPOSITORIES.replace("far", "near"), "twice"),
            (TWO_REPOSITORIES.replace("path = ", "paht = "), "paht"),
            (TWO_REPOSITORIES.replace("/srv/pgctl", "srv"), "absolute"),
            (TWO_REPOSITORIES.replace("lz4", "zip"), "zip"),
            (TWO_REPOSITORIES.replace("access_key_id = \"id\", ", ""), "both"),
        ] {
            let error = read(&archive).expect_err(word).to_string();
            assert!(error.contains(word), "{error}");
            assert!(!error.contains("hunter2"), "the error leaks a secret: {error}");
        }
    }
}

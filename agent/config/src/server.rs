//! Parses three keys of the `[postgres]` section in `node.toml`: `names`, `initdb_options` and `log_max_bytes`. Invalid
//! values are recorded as problems in the `Reader`.

use super::reader::Reader;
use units::Unit;

/// Options that users may not set, because the agent depends on its own values.
const RESERVED_INITDB_OPTIONS: [&str; 8] = [
    "--pgdata",
    "--waldir",
    "--username",
    "--auth",
    "--pwfile",
    "--pwprompt",
    "--sync-only",
    "--show",
];

/// Reads `postgres.names`, the additional host names and addresses for the server's TLS certificate.
pub(super) fn names(reader: &mut Reader) -> Vec<String> {
    let mut names = Vec::new();
    for value in reader.list("postgres.names") {
        let is_valid_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | ':' | '*');
        match value.clone().into_string() {
            Ok(name) if !name.is_empty() && name.chars().all(is_valid_char) => names.push(name),
            _ => reader.add_problem(
                "postgres.names",
                format!("invalid host name or address \"{value}\""),
            ),
        }
    }
    names
}

pub(super) fn initdb_options(reader: &mut Reader) -> Vec<String> {
    const KEY: &str = "postgres.initdb_options";
    let mut options = Vec::new();
    for value in reader.list(KEY) {
        // initdb accepts abbreviations.
        let is_reserved = |name: &str| {
            RESERVED_INITDB_OPTIONS
                .iter()
                .any(|reserved| reserved.starts_with(name) || name.starts_with(reserved))
        };
        match value.into_string() {
            Ok(option) if option.starts_with("--") && !option.split('=').next().is_some_and(is_reserved) => {
                options.push(option)
            }
            _ => reader.add_problem(
                KEY,
                format!(
                    "must contain long options, and none of {}",
                    RESERVED_INITDB_OPTIONS.join(", ")
                ),
            ),
        }
    }
    options
}

/// Reads the size limit of the server's log directory. The minimum is 1 MiB, and the default is 1 GiB.
pub(super) fn log_max_bytes(reader: &mut Reader) -> u64 {
    const KEY: &str = "postgres.log_max_bytes";
    let given = reader
        .scalar(KEY)
        .map(|text| Unit::Bytes.parse(&text).ok().filter(|bytes| *bytes >= 1 << 20));
    if given == Some(None) {
        reader.reject_value(KEY);
    }
    given.flatten().unwrap_or(1 << 30)
}

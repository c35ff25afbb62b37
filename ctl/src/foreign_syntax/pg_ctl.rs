//! Detects command lines that are meant for PostgreSQL's `pg_ctl`, whose name differs by only an underscore.

/// The commands of `pg_ctl`.
const VERBS: [&str; 11] = [
    "start",
    "stop",
    "restart",
    "reload",
    "promote",
    "initdb",
    "init",
    "logrotate",
    "kill",
    "register",
    "unregister",
];

/// Options that only `pg_ctl` has. They mark `restart`, `reload` and `init`, which both programs have, as meant for
/// `pg_ctl`.
const OPTIONS: [&str; 7] = ["-m", "--mode", "-w", "-W", "-l", "-s", "-t"];

/// Returns a hint if `arguments` are meant for `pg_ctl`. The first argument is the program name.
pub fn pg_ctl_hint(arguments: &[String]) -> Option<String> {
    let words = arguments.get(1..).unwrap_or_default();
    let names_data_dir = words
        .iter()
        .any(|word| word.starts_with("-D") || word.starts_with("--pgdata"));
    let verb = pg_ctl_verb(words);
    if !names_data_dir && verb.is_none() {
        return None;
    }
    let advice = match verb {
        Some("promote") => {
            "To change the primary, run \"pgctl switchover --to NODE\", or \"pgctl failover --to NODE\" if it is \
             down. To promote a standby cluster, run \"pgctl site promote\". Never promote a node by other means."
        }
        Some("reload") => "To reload the configuration, run \"pgctl reload\".",
        Some("restart") => "To restart servers, run \"pgctl restart\" without pg_ctl's options.",
        Some("initdb" | "init") => {
            "To create a cluster, run \"pgctl init\" without pg_ctl's options on the first node."
        }
        _ => {
            "The agent starts and stops PostgreSQL. To keep a server stopped, run \"pgctl fence NODE\". For a server \
             outside a cluster, use pg_ctl."
        }
    };
    Some(format!(
        "pgctl manages a cluster, and is not PostgreSQL's pg_ctl\n  {advice}"
    ))
}

/// Returns the command in `words`, if it can only be meant for `pg_ctl`.
fn pg_ctl_verb(words: &[String]) -> Option<&str> {
    let verb = words.iter().find(|word| !word.starts_with('-'))?.as_str();
    let is_for_pg_ctl = match verb {
        // Both programs have these commands.
        "restart" | "reload" | "init" => words.iter().any(|word| OPTIONS.contains(&word.as_str())),
        _ => VERBS.contains(&verb),
    };
    is_for_pg_ctl.then_some(verb)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gets_hint(line: &str) -> bool {
        pg_ctl_hint(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).is_some()
    }

    #[test]
    fn pg_ctl_commands_get_a_hint() {
        for line in [
            "pgctl start",
            "pgctl -D /data start",
            "pgctl stop -m fast",
            "pgctl -D/data status",
            "pgctl initdb",
            "pgctl restart -m fast",
        ] {
            assert!(gets_hint(line), "{line}");
        }
    }

    #[test]
    fn pgctl_commands_get_no_hint() {
        for line in [
            "pgctl",
            "pgctl list",
            "pgctl status",
            "pgctl --help",
            "pgctl switchover --to n2",
            "pgctl dsn",
            "pgctl init --data-dir /data",
            "pgctl restart --pending",
            "pgctl reload n2",
        ] {
            assert!(!gets_hint(line), "{line}");
        }
    }
}

//! PostgreSQL's `pg_ctl` is one underscore away: who typed our name by mistake is pointed to it.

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

/// Options of `pg_ctl` that ours do not have: with one of them `restart`, `reload` and `init` are meant for it.
const OPTIONS: [&str; 7] = ["-m", "--mode", "-w", "-W", "-l", "-s", "-t"];

/// What to say if `arguments` (the program's own name first) are meant for `pg_ctl`.
pub fn pointer(arguments: &[String]) -> Option<String> {
    let words = arguments.get(1..).unwrap_or_default();
    let data_dir = words
        .iter()
        .any(|word| word.starts_with("-D") || word.starts_with("--pgdata"));
    let verb = words
        .iter()
        .find(|word| !word.starts_with('-'))
        .filter(|word| VERBS.contains(&word.as_str()))
        .filter(|verb| {
            let ours = matches!(verb.as_str(), "restart" | "reload" | "init");
            !ours || words.iter().any(|word| OPTIONS.contains(&word.as_str()))
        });
    if !data_dir && verb.is_none() {
        return None;
    }
    let instead = match verb.map(String::as_str) {
        Some("promote") => "change the primary with \"pgctl switchover --to NODE\".",
        Some("reload") => "reload the configuration with \"pgctl reload\".",
        Some("initdb" | "init") => "run \"pgctl init\" without pg_ctl's options on the first node.",
        _ => "run \"pgctl member maintenance NODE on\" before working on a node.",
    };
    Some(format!(
        "pgctl manages a cluster; to control a single server, use PostgreSQL's pg_ctl: pg_ctl {}\n  \
         The agent restarts a server that is stopped outside pgctl.\n  In a cluster, {instead}",
        words.join(" ")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pointed(line: &str) -> bool {
        pointer(&line.split(' ').map(str::to_owned).collect::<Vec<_>>()).is_some()
    }

    #[test]
    fn what_is_meant_for_pg_ctl_is_pointed_there() {
        for line in [
            "pgctl start",
            "pgctl -D /data start",
            "pgctl stop -m fast",
            "pgctl -D/data status",
            "pgctl initdb",
            "pgctl restart -m fast",
        ] {
            assert!(pointed(line), "{line}");
        }
    }

    #[test]
    fn our_own_commands_are_not() {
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
            assert!(!pointed(line), "{line}");
        }
    }
}

//! Translates the commands and options of `patronictl` that pgctl has rejected.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// A command of `patronictl`, and the advice for its users.
const COMMANDS: &[(&str, &str)] = &[
    ("show-config", "Run \"pgctl config show\"."),
    (
        "edit-config",
        "Run \"pgctl config edit\", or \"pgctl config set KEY=VALUE\".",
    ),
    ("query", "Run \"pgctl psql\"."),
    (
        "flush",
        "Run \"pgctl switchover --cancel\" or \"pgctl restart --cancel\".",
    ),
    (
        "remove",
        "To remove a node, run \"pgctl member remove NODE\". A cluster has no state outside its nodes.",
    ),
    ("promote-cluster", "Run \"pgctl site promote\"."),
    ("demote-cluster", "Run \"pgctl site follow\"."),
];

/// Options of `patronictl`, the commands in which they have a counterpart (empty for all), and the advice.
const OPTIONS: &[(&[&str], &[&str], &str)] = &[
    (&["--candidate"], &["switchover", "failover"], "Use --to NODE."),
    (
        &["--leader", "--primary", "--master"],
        &["switchover", "failover"],
        "Omit the current primary, and name the new one with --to NODE.",
    ),
    (&["--scheduled"], &["switchover", "restart"], "Use --at TIME."),
    (
        &["--force"],
        &["switchover", "failover", "restart", "reinit", "edit"],
        "Use --yes to skip the confirmation.",
    ),
    (
        &["--force"],
        &["reload"],
        "Omit it: this command asks for no confirmation.",
    ),
    (
        &["--wait"],
        &["pause", "resume", "reinit"],
        "Omit it: the command waits until it has taken effect.",
    ),
    (
        &["--format", "-f"],
        &["list", "history", "topology"],
        "Use -o json.",
    ),
    (
        &["--extended", "-e"],
        &["list"],
        "Run \"pgctl status\", which shows pending and scheduled restarts.",
    ),
    (&["-r"], &["dsn", "psql"], "Use --role."),
    (
        &["--member", "-m"],
        &["dsn", "psql"],
        "Choose the type of server with --role.",
    ),
    (&["-W"], &["list", "topology"], "Run \"pgctl list --watch\"."),
    (
        &["--role", "-r", "--any"],
        &["restart", "reload"],
        "Name the nodes, or none for all of them.",
    ),
    (
        &["--set", "-s", "--pg", "-p"],
        &["edit"],
        "Run \"pgctl config set KEY=VALUE\", with the prefix \"postgres.\" for a PostgreSQL parameter.",
    ),
    (
        &["--config-file", "-c", "--dcs-url", "--dcs"],
        &[],
        "pgctl talks to its agents and needs no DCS. Outside a node, use --endpoint HOST or \"pgctl context set\".",
    ),
];

/// The commands that take a cluster name in `patronictl`, and for which it is one argument too many here.
const WITHOUT_CLUSTER_NAME: [&str; 9] = [
    "dsn",
    "reinit",
    "list",
    "topology",
    "history",
    "switchover",
    "failover",
    "pause",
    "resume",
];

/// Returns advice if the word in `arguments` that caused `error` has a meaning in `patronictl`.
pub fn patronictl_hint(arguments: &[String], error: &clap::Error) -> Option<String> {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument | ErrorKind::InvalidValue => ContextKind::InvalidArg,
        _ => return None,
    };
    let ContextValue::String(word) = error.get(context)? else {
        return None;
    };
    // The only invalid value that comes from `patronictl` is a missing one after `-e`.
    let word = match error.kind() {
        ErrorKind::InvalidValue if word.starts_with("--endpoint") => {
            arguments.iter().find(|it| *it == "-e")?
        }
        ErrorKind::InvalidValue => return None,
        _ => word,
    };
    let is_among = |commands: &[&str]| arguments.iter().any(|it| commands.contains(&it.as_str()));
    if is_among(&["psql"]) && word.starts_with('-') && !["-r", "--member", "-m"].contains(&word.as_str()) {
        return Some(format!(
            "Put psql's own options after \"--\": pgctl psql -- {word} ..."
        ));
    }
    let advice = if context == ContextKind::InvalidSubcommand {
        // Only a top-level command counts: `pgctl backup remove` is a different mistake.
        let before = arguments.iter().skip(1).take_while(|it| *it != word);
        let cli = <crate::cli::Cli as clap::CommandFactory>::command();
        if before.filter_map(|it| cli.find_subcommand(it)).count() > 0 {
            return None;
        }
        COMMANDS.iter().find(|(command, _)| command == word)?.1
    } else if word.starts_with('-') {
        let matching = OPTIONS.iter().find(|(options, commands, _)| {
            options.contains(&word.as_str()) && (commands.is_empty() || is_among(commands))
        });
        matching?.2
    } else if is_among(&WITHOUT_CLUSTER_NAME) {
        let target = match is_among(&["switchover", "failover"]) {
            true => " Name the new primary with --to NODE.",
            false => "",
        };
        return Some(format!(
            "Unlike patronictl, pgctl takes no cluster name. To choose a saved cluster, use \"pgctl --cluster NAME\".{target}"
        ));
    } else {
        return None;
    };
    Some(format!("\"{word}\" is patronictl's syntax. {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::Parser;

    fn hint(line: &str) -> Option<String> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        patronictl_hint(&words, &Cli::try_parse_from(&words).expect_err(line))
    }

    #[test]
    fn patronictl_syntax_leads_to_ours() {
        for (line, advice) in [
            ("pgctl show-config", "config show"),
            ("pgctl -e n1 edit-config main", "config edit"),
            ("pgctl switchover --candidate=n2", "--to NODE"),
            ("pgctl switchover main --candidate n2", "--to NODE"),
            ("pgctl restart --scheduled now", "--at TIME"),
            ("pgctl reinit main n2", "no cluster name"),
            ("pgctl dsn -r primary", "--role"),
            ("pgctl list -e", "pgctl status"),
            ("pgctl list main", "no cluster name"),
            ("pgctl list -f json", "-o json"),
            ("pgctl -c patroni.yml list", "--endpoint"),
        ] {
            assert!(hint(line).is_some_and(|hint| hint.contains(advice)), "{line}");
        }
    }

    #[test]
    fn other_mistakes_get_no_patronictl_hint() {
        for line in ["pgctl backup remove", "pgctl statsu", "pgctl events --force"] {
            assert_eq!(hint(line), None, "{line}");
        }
    }
}

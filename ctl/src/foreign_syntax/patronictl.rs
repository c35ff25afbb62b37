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

/// An option of `patronictl`.
struct ForeignOption {
    spellings: &'static [&'static str],
    /// The commands in which it has a counterpart. Empty for all.
    commands: &'static [&'static str],
    advice: &'static str,
}

const OPTIONS: &[ForeignOption] = &[
    ForeignOption {
        spellings: &["--candidate"],
        commands: &["switchover", "failover"],
        advice: "Use --to NODE.",
    },
    ForeignOption {
        spellings: &["--leader", "--primary", "--master"],
        commands: &["switchover", "failover"],
        advice: "Omit the current primary, and name the new one with --to NODE.",
    },
    ForeignOption {
        spellings: &["--scheduled"],
        commands: &["switchover", "restart"],
        advice: "Use --at TIME.",
    },
    ForeignOption {
        spellings: &["--force"],
        commands: &["switchover", "failover", "restart", "reinit", "edit"],
        advice: "Use --yes to skip the confirmation.",
    },
    ForeignOption {
        spellings: &["--force"],
        commands: &["reload"],
        advice: "Omit it: this command asks for no confirmation.",
    },
    ForeignOption {
        spellings: &["--wait"],
        commands: &["pause", "resume", "reinit"],
        advice: "Omit it: the command waits until it has taken effect.",
    },
    ForeignOption {
        spellings: &["--format", "-f"],
        commands: &["list", "history", "topology"],
        advice: "Use -o json.",
    },
    ForeignOption {
        spellings: &["--extended", "-e"],
        commands: &["list"],
        advice: "Run \"pgctl status\", which shows pending and scheduled restarts.",
    },
    ForeignOption {
        spellings: &["-r"],
        commands: &["dsn", "psql"],
        advice: "Use --role.",
    },
    ForeignOption {
        spellings: &["--member", "-m"],
        commands: &["dsn", "psql"],
        advice: "Choose the type of server with --role.",
    },
    ForeignOption {
        spellings: &["-W"],
        commands: &["list", "topology"],
        advice: "Run \"pgctl list --watch\".",
    },
    ForeignOption {
        spellings: &["--role", "-r", "--any"],
        commands: &["restart", "reload"],
        advice: "Name the nodes, or none for all of them.",
    },
    ForeignOption {
        spellings: &["--set", "-s", "--pg", "-p"],
        commands: &["edit"],
        advice: "Run \"pgctl config set KEY=VALUE\", with the prefix \"postgres.\" for a PostgreSQL parameter.",
    },
    ForeignOption {
        spellings: &["--config-file", "-c", "--dcs-url", "--dcs"],
        commands: &[],
        advice: "pgctl talks to its agents and needs no DCS. Outside a node, use --endpoint HOST or \"pgctl context set\".",
    },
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
    let word = rejected_word(arguments, error)?;
    let is_option = word.starts_with('-');
    if is_option && has_any(arguments, &["psql"]) && !["-r", "--member", "-m"].contains(&word) {
        return Some(format!(
            "Put psql's own options after \"--\": pgctl psql -- {word} ..."
        ));
    }
    let advice = if error.kind() == ErrorKind::InvalidSubcommand {
        command_advice(arguments, word)?
    } else if is_option {
        option_advice(arguments, word)?
    } else {
        return cluster_name_hint(arguments);
    };
    Some(format!("\"{word}\" is patronictl's syntax. {advice}"))
}

fn rejected_word<'a>(arguments: &[String], error: &'a clap::Error) -> Option<&'a str> {
    let context = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument | ErrorKind::InvalidValue => ContextKind::InvalidArg,
        _ => return None,
    };
    let ContextValue::String(word) = error.get(context)? else {
        return None;
    };
    if error.kind() != ErrorKind::InvalidValue {
        return Some(word.as_str());
    }
    // The only invalid value that comes from `patronictl` is a missing one after `-e`.
    (word.starts_with("--endpoint") && has_any(arguments, &["-e"])).then_some("-e")
}

fn has_any(arguments: &[String], words: &[&str]) -> bool {
    arguments.iter().any(|it| words.contains(&it.as_str()))
}

fn command_advice(arguments: &[String], word: &str) -> Option<&'static str> {
    // Only a top-level command counts: `pgctl backup remove` is a different mistake.
    let mut before = arguments.iter().skip(1).take_while(|it| it.as_str() != word);
    let cli = <crate::cli::Cli as clap::CommandFactory>::command();
    if before.any(|it| cli.find_subcommand(it).is_some()) {
        return None;
    }
    let (_, advice) = COMMANDS.iter().find(|(command, _)| *command == word)?;
    Some(*advice)
}

fn option_advice(arguments: &[String], word: &str) -> Option<&'static str> {
    let option = OPTIONS.iter().find(|option| {
        option.spellings.contains(&word)
            && (option.commands.is_empty() || has_any(arguments, option.commands))
    })?;
    Some(option.advice)
}

fn cluster_name_hint(arguments: &[String]) -> Option<String> {
    if !has_any(arguments, &WITHOUT_CLUSTER_NAME) {
        return None;
    }
    let target = match has_any(arguments, &["switchover", "failover"]) {
        true => " Name the new primary with --to NODE.",
        false => "",
    };
    Some(format!(
        "Unlike patronictl, pgctl takes no cluster name. To choose a saved cluster, use \"pgctl --cluster NAME\".{target}"
    ))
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

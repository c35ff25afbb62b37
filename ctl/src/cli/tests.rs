//! Tests that are derived from the command tree.

use super::*;
use clap::CommandFactory;

#[test]
fn every_command_is_in_exactly_one_group() {
    let cli = Cli::command();
    let visible = cli.get_subcommands().filter(|command| !command.is_hide_set());
    let mut commands: Vec<&str> = visible.map(clap::Command::get_name).chain(["help"]).collect();
    let mut grouped: Vec<&str> = GROUPS
        .iter()
        .flat_map(|(_, commands)| *commands)
        .map(|(name, _)| *name)
        .collect();
    commands.sort_unstable();
    grouped.sort_unstable();
    assert_eq!(grouped, commands, "list each command once in GROUPS");
}

/// Returns every command below `command`, with its full name.
fn all_commands(path: &str, command: &clap::Command) -> Vec<(String, clap::Command)> {
    let children = command.get_subcommands();
    let below = children.flat_map(|child| all_commands(&format!("{path} {}", child.get_name()), child));
    below.chain([(path.to_owned(), command.clone())]).collect()
}

#[test]
fn each_concept_has_one_option_name_and_keeps_its_former_names() {
    // The option, its short form, and the names that some command has had for it.
    let concepts: [(&str, Option<char>, &[&str]); 7] = [
        ("dry-run", None, &["preview", "plan"]),
        ("no-wait", None, &["detach"]),
        ("database", Some('d'), &["dbname"]),
        ("last", Some('n'), &["lines"]),
        ("watch", Some('w'), &["every"]),
        ("yes", Some('y'), &[]),
        ("force", None, &["even-if-it-serves"]),
    ];
    for (path, command) in all_commands("pgctl", &Cli::command()) {
        for arg in command.get_arguments() {
            for (name, short, former) in concepts {
                let long = arg.get_long().unwrap_or_default();
                assert!(!former.contains(&long), "{path}: --{long} should be --{name}");
                assert!(long != name || arg.get_short() == short, "{path} --{name}");
            }
        }
    }
    for line in [
        "failover --to n2 --preview",
        "recover --preview",
        "backup expire --preview",
        "backup create --order",
        "restore --preview",
        "restore --scratch s --table t --dbname c",
        "restore --scratch s --table t --dump f",
        "dump restore d --dbname c --work-dir w",
        "ddl expand --version v --plan --detach f",
        "psql --dbname app",
        "dsn --dbname app",
        "logs --lines 5",
        "top --every 5",
        "explain --shut",
        "site promote --even-if-it-serves",
    ] {
        let parsed = Cli::try_parse_from(std::iter::once("pgctl").chain(line.split(' ')));
        assert!(parsed.is_ok(), "{line}: {parsed:?}");
    }
}

#[test]
fn help_shows_groups_and_global_options() {
    let help = Cli::command().render_help().to_string();
    for expected in GROUPS
        .iter()
        .map(|(task, _)| *task)
        .chain(["--endpoint", "Examples:"])
    {
        assert!(help.contains(expected), "{expected} is missing from:\n{help}");
    }
}

/// Returns the ID and every spelling of an option.
fn names(arg: &clap::Arg) -> Vec<String> {
    let long = arg
        .get_long()
        .into_iter()
        .chain(arg.get_all_aliases().unwrap_or_default());
    let short = arg
        .get_short()
        .into_iter()
        .chain(arg.get_all_short_aliases().unwrap_or_default());
    let spellings = long
        .map(|it| format!("--{it}"))
        .chain(short.map(|it| format!("-{it}")));
    let variable = arg.get_env().map(|it| format!("${}", it.to_string_lossy()));
    spellings
        .chain(variable)
        .chain([arg.get_id().to_string()])
        .collect()
}

#[test]
fn no_option_shadows_a_global_one() {
    // Before it is built, the tree has each option only where it is defined.
    let cli = Cli::command();
    for arg in cli.get_arguments() {
        assert!(arg.is_global_set(), "{arg} would depend on its position");
    }
    let global = Vec::from_iter(cli.get_arguments().flat_map(names));
    for (path, command) in all_commands("pgctl", &cli)
        .iter()
        .filter(|(path, _)| path != "pgctl")
    {
        for name in command.get_arguments().flat_map(names) {
            assert!(!global.contains(&name), "{path} has its own {name}");
        }
    }
}

/// The commands that can delete or replace data. Each passes a `Preflight`.
const DESTRUCTIVE: &str = "init, restore, dump restore, backup delete, backup expire, backup verify, repo rekey, repo take-over, \
    reinit, failover, recover, site promote, procedure cancel, upgrade cutover, upgrade rollback, upgrade abort, \
    upgrade finish, ddl apply, ddl migrate, ddl expand, ddl contract, ddl abort, ddl janitor";

/// All other commands. A change of primary empties unlogged tables, as a crash of PostgreSQL does.
const NOT_DESTRUCTIVE: &str = "join, leave, standalone, logs, report, list, topology, status, top, \
    switchover, restart, reload, \
    procedure list, procedure show, procedure watch, procedure pause, procedure resume, fence, fence test, fence confirm, \
    unfence, explain, history, events, pause, resume, config show, config get, config set, config unset, config history, \
    config diff, config rollback, config edit, config check, member list, member add, member remove, member maintenance, \
    member tag, backup create, backup list, backup pin, backup unpin, backup show, backup drill, backup schedule show, \
    wal status, wal holes, wal get, repo inspect, repo adopt, repo copy, dump create, dump list, dsn, dsn parse, \
    dsn explain, generate, import patroni, ping, psql, audit, audit log, doctor, role apply, maintenance, \
    publication create, publication show, subscription create, subscription show, subscription sequences, context set, \
    context show, secret new, secret fetch, access grant, access invite, access register, access list, access revoke, \
    access passwords, ddl lint, ddl plan, ddl versions, ddl status, ddl pause, ddl resume, ddl history, upgrade plan, \
    upgrade start, upgrade status, upgrade pause, upgrade resume, upgrade compare, site status, site follow, completions, \
    man, version";

#[test]
fn every_destructive_command_has_a_dry_run_and_a_confirmation() {
    let is_in = |list: &str, path: &str| list.split(", ").any(|name| path == format!("pgctl {name}"));
    let commands = all_commands("pgctl", &Cli::command());
    for (path, command) in commands.iter().filter(|(_, it)| !it.is_subcommand_required_set()) {
        let is_destructive = is_in(DESTRUCTIVE, path);
        assert_ne!(
            is_destructive,
            is_in(NOT_DESTRUCTIVE, path),
            "decide whether {path} deletes or replaces data"
        );
        for option in ["dry-run", "yes"].into_iter().filter(|_| is_destructive) {
            let has_it = command.get_arguments().any(|arg| arg.get_long() == Some(option));
            assert!(has_it, "{path} lacks --{option}");
        }
    }
}

#[test]
fn the_cluster_option_reaches_every_command_from_every_position() {
    for (path, _) in all_commands("pgctl", &Cli::command()) {
        let words = Vec::from_iter(path.split(' '));
        for position in [1, words.len()] {
            let line = [&words[..position], &["--cluster", "staging"], &words[position..]].concat();
            // Required arguments are missing.
            let matches = Cli::command().ignore_errors(true).get_matches_from(&line);
            let globals = crate::globals::Globals::new(&matches);
            assert_eq!(globals.typed_cluster(), Some("staging"), "{line:?}");
            assert_eq!(globals.timeout, Cli::TIMEOUT);
        }
    }
}

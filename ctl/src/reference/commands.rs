//! Generates `docs/commands.md` from the clap command tree.

use super::{WIDTH, check_page, wrap};
use crate::cli::Cli;
use clap::{Arg, Command, CommandFactory};

const INTRODUCTION: &str = "\
This page contains the help of every command. Global options appear once, on the command that defines them.
See [Using pgctl](pgctl.md) for connecting to a cluster, output formats and exit codes.
";
const INDENT: &str = "      ";

#[test]
fn page_is_current() {
    let mut cli = Cli::command();
    cli.build();
    let page = format!("{INTRODUCTION}{}", render_command(&cli, "pgctl", None));
    check_page("commands.md", "Command reference", &page);
}

/// Renders the help of `command` and, recursively, of its subcommands. `path` is the full name, such as `pgctl wal
/// get`.
fn render_command(command: &Command, path: &str, parent: Option<&Command>) -> String {
    // The heading is one level deeper for each word of the name, and at least of level 2.
    let level = "#".repeat(path.split(' ').count().max(2));
    let mut text = format!("\n{level} {path}\n\n```text\n");
    if let Some(about) = command.get_long_about().or(command.get_about()) {
        text.extend(about.to_string().lines().map(wrap_help_line));
        text.push('\n');
    }
    text.extend(
        command
            .clone()
            .render_usage()
            .to_string()
            .lines()
            .map(wrap_help_line),
    );

    let is_inherited = |arg: &Arg| {
        arg.is_global_set()
            && parent.is_some_and(|parent| parent.get_arguments().any(|other| other.get_id() == arg.get_id()))
    };
    let arguments: String = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && arg.get_id().as_str() != "help" && !is_inherited(arg))
        .map(render_argument)
        .collect();
    if !arguments.is_empty() {
        text += &format!("\n{arguments}");
    }
    if let Some(examples) = command.get_after_long_help().or(command.get_after_help()) {
        text.push('\n');
        text.extend(examples.to_string().lines().map(wrap_help_line));
    }
    text += "```\n";

    // Link to the subcommands, and then render each of them.
    let mut children: Vec<&Command> = command
        .get_subcommands()
        .filter(|child| !child.is_hide_set() && child.get_name() != "help")
        .collect();
    children.sort_by_key(|child| child.get_name().to_owned());
    let links: Vec<String> = children
        .iter()
        .map(|child| format!("[{0}](#{1}-{0})", child.get_name(), path.replace(' ', "-")))
        .collect();
    if !links.is_empty() {
        text.push('\n');
        text += &wrap("", &format!("Commands: {}", links.join(", ")));
    }
    for child in children {
        text += &render_command(child, &format!("{path} {}", child.get_name()), Some(command));
    }
    text
}

/// Renders one argument: its names and defaults, its help, and its possible values.
fn render_argument(arg: &Arg) -> String {
    let mut text = match (arg.get_short(), arg.get_long()) {
        (Some(short), Some(_)) => format!("  -{short}, {arg}"),
        _ => format!("  {arg}"),
    };
    for alias in arg.get_visible_aliases().unwrap_or_default() {
        text += &format!(" [alias: --{alias}]");
    }
    if let Some(variable) = arg.get_env() {
        text += &format!(" [env: {}]", variable.to_string_lossy());
    }
    for value in arg.get_default_values() {
        if arg.get_action().takes_values() && !value.is_empty() {
            text += &format!(" [default: {}]", value.to_string_lossy());
        }
    }
    text.push('\n');
    if let Some(help) = arg.get_long_help().or(arg.get_help()) {
        text += &wrap(INDENT, &help.to_string());
    }
    for value in arg.get_possible_values() {
        if arg.get_action().takes_values() && !value.is_hide_set() {
            let help = value
                .get_help()
                .map(|help| format!(": {help}"))
                .unwrap_or_default();
            text += &wrap(&format!("{INDENT}- "), &format!("{}{help}", value.get_name()));
        }
    }
    text
}

/// Wraps a line of help if it is too long. An example remains a valid shell command.
fn wrap_help_line(line: &str) -> String {
    let line = line.trim_end();
    if line.len() <= WIDTH {
        return format!("{line}\n");
    }
    // Prose is not indented. Indented lines are example commands.
    if !line.starts_with(' ') {
        return wrap("", line);
    }
    // Move a trailing comment to its own line above the command.
    if let Some((command, comment)) = line.split_once(" # ") {
        return format!("  # {comment}\n{}", wrap_help_line(command));
    }
    // Break at the last space that fits and is outside quotes, and continue with a backslash. An odd number of pieces
    // means an even number of quotes before the position.
    let is_unquoted = |at: usize| {
        ['\'', '"']
            .into_iter()
            .all(|quote| line[..at].split(quote).count() % 2 == 1)
    };
    let end = (INDENT.len()..WIDTH - 1)
        .rfind(|&at| line.as_bytes()[at] == b' ' && is_unquoted(at))
        .unwrap_or_else(|| panic!("could not wrap example: {line}"));
    let rest = wrap_help_line(&format!("   {}", &line[end..]));
    format!("{} \\\n{rest}", &line[..end])
}

#[test]
fn long_examples_break_outside_quotes() {
    let command = format!("  pgctl {}", "x".repeat(100));
    assert_eq!(
        wrap_help_line(&format!("{command} 'host=a dbname=shop'  # note")),
        format!("  # note\n{command} \\\n    'host=a dbname=shop'\n")
    );
}

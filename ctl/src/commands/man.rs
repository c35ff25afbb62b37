//! `pgctl man`: writes the manual pages for a package.

use crate::failure::Failure;
use clap::Command;
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, italic, roman};
use std::io;
use std::path::{Path, PathBuf};

/// Write a manual page for each command
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl man /usr/local/share/man/man1")]
pub struct Args {
    /// Existing directory to write to
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

pub fn run(args: &Args, pgctl: Command) -> Result<(), Failure> {
    let mut pgctl = pgctl.disable_help_subcommand(true);
    pgctl.build();
    write_pages(&pgctl, &[], &args.directory).map_err(|error| {
        Failure::local(format!(
            "could not write to directory \"{}\": {error}",
            args.directory.display()
        ))
    })
}

/// Writes the pages of `command` and its subcommands. `parents` are the pages of the commands above it.
fn write_pages(command: &Command, parents: &[&str], directory: &Path) -> io::Result<()> {
    let (man, mut page) = (Man::new(command.clone()), Vec::new());
    let subcommands = Vec::from_iter(command.get_subcommands().filter(|it| !it.is_hide_set()));
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    synopsis(command).to_writer(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if !subcommands.is_empty() {
        man.render_subcommands_section(&mut page)?;
    }
    closing_sections(command, parents).to_writer(&mut page)?;
    if command.get_version().is_some() {
        man.render_version_section(&mut page)?;
    }
    std::fs::write(directory.join(man.get_filename()), page)?;
    let parents = [
        parents,
        &[command.get_display_name().unwrap_or(command.get_name())],
    ]
    .concat();
    subcommands
        .into_iter()
        .try_for_each(|it| write_pages(it, &parents, directory))
}

/// Lists the command's own options with their values, and then its arguments.
fn synopsis(command: &Command) -> Roff {
    let mut line = vec![bold(command.get_bin_name().unwrap_or(command.get_name()))];
    let mut arguments = Vec::from_iter(
        command
            .get_arguments()
            .filter(|it| !it.is_hide_set() && !it.is_global_set()),
    );
    arguments.sort_by_key(|it| it.is_positional());
    for argument in arguments.into_iter().filter(|it| it.get_id() != "help") {
        let (open, close) = if argument.is_required_set() {
            (" ", "")
        } else {
            (" [", "]")
        };
        line.push(roman(open));
        line.extend(argument.get_long().map(|name| bold(format!("--{name}"))));
        if argument.get_action().takes_values() {
            let names = argument.get_value_names().map(|names| names.join(" "));
            line.push(roman(if argument.is_positional() { "" } else { " " }));
            line.push(italic(
                names.unwrap_or_else(|| argument.get_id().as_str().to_uppercase()),
            ));
        }
        line.push(roman(close));
    }
    line.extend(command.has_subcommands().then(|| italic(" COMMAND")));
    let mut roff = Roff::new();
    roff.control("SH", ["SYNOPSIS"]).text(line);
    roff
}

/// Makes a section of each heading in the text after the help, such as `Examples:`, and adds the related pages.
fn closing_sections(command: &Command, parents: &[&str]) -> Roff {
    let text = command
        .get_after_long_help()
        .or(command.get_after_help())
        .map(ToString::to_string)
        .unwrap_or_default();
    let mut roff = Roff::new();
    for (index, line) in text.lines().enumerate() {
        let heading = line
            .strip_suffix(':')
            .filter(|it| !it.starts_with(' ') && it.split(' ').count() <= 3);
        if let Some(title) = heading.or((index == 0).then_some("Notes")) {
            roff.control("SH", [title.to_uppercase().as_str()])
                .control("nf", []);
        }
        if heading.is_none() {
            roff.text([roman(line)]);
        }
    }
    roff.control("fi", []).control("SH", ["SEE ALSO"]);
    let pages = parents.iter().flat_map(|page| [bold(*page), roman("(1), ")]);
    roff.text(Vec::from_iter(pages.chain([bold("pgctl-agent"), roman("(8)")])));
    roff
}

//! `pgctl import`: converts another tool's configuration into `node.toml` files.

mod document;
mod patroni;

use crate::failure::Failure;
use crate::new_file::NewFile;
use crate::output::{self, Format};
use clap::Subcommand;
use serde::Serialize;
use std::path::{Path, PathBuf};

/// Convert another tool's configuration into node.toml files
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl import patroni n1.yml n2.yml n3.yml --into new
  patronictl show-config main > dynamic.yml
  pgctl import patroni n1.yml n2.yml n3.yml --dynamic dynamic.yml --into new")]
pub struct Args {
    #[command(subcommand)]
    from: ImportSource,
}

#[derive(Debug, Subcommand)]
enum ImportSource {
    /// Convert the Patroni configuration files of all nodes and the dynamic configuration
    #[command(after_help = "\
Writes NODE.toml for each node, and settings.sh, which applies Patroni's cluster-wide settings to the running cluster.
Changed and omitted settings are listed with the reason. See docs/patroni-migration.md for the migration steps.

Examples:
  pgctl import patroni n1.yml n2.yml n3.yml --dynamic dynamic.yml --into new")]
    Patroni {
        /// The patroni.yml file of every node
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// File with the output of `patronictl show-config` (default: bootstrap.dcs of the first file)
        #[arg(long, value_name = "FILE")]
        dynamic: Option<PathBuf>,
        /// Output directory
        #[arg(long, value_name = "DIR", default_value = ".")]
        into: PathBuf,
    },
}

#[derive(Debug, Serialize)]
struct Report {
    written: Vec<PathBuf>,
    /// The settings that were not imported, each with the reason.
    left_out: Vec<String>,
    /// The settings that were imported with a different value or meaning.
    changed: Vec<String>,
}

pub fn run(format: Format, args: &Args) -> Result<(), Failure> {
    let ImportSource::Patroni { files, dynamic, into } = &args.from;
    let read = |path: &PathBuf| {
        let text = limits::read_to_string(path);
        text.map_err(|error| Failure::usage(format!("could not read file \"{}\": {error}", path.display())))
            .and_then(|text| {
                document::read(&text).map_err(|why| {
                    Failure::usage(format!("could not import file \"{}\": {why}", path.display()))
                })
            })
    };
    let nodes = files
        .iter()
        .map(|file| Ok((file.clone(), read(file)?)))
        .collect::<Result<Vec<_>, Failure>>()?;
    let dynamic = dynamic.as_ref().map(read).transpose()?;
    let imported = patroni::import(nodes, dynamic).map_err(|error| Failure::usage(error.to_string()))?;
    std::fs::create_dir_all(into).map_err(|error| {
        Failure::usage(format!(
            "could not create directory \"{}\": {error}",
            into.display()
        ))
    })?;
    let mut written = Vec::new();
    for (name, text) in &imported.files {
        let path = into.join(name);
        write(&path, text)?;
        written.push(path);
    }
    let report = Report {
        written,
        left_out: imported.left_out,
        changed: imported.changed,
    };
    if format == Format::Json {
        return output::json(&report);
    }
    for path in &report.written {
        output::line(path.display().to_string())?;
    }
    for (heading, lines) in [("Changed", &report.changed), ("Not imported", &report.left_out)] {
        if !lines.is_empty() {
            output::line(format!("\n{heading}:\n  {}", lines.join("\n  ")))?;
        }
    }
    Ok(())
}

/// Writes a new file, and fails if the file already exists.
fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let mut file = NewFile::create(path, 0o640)?;
    file.write(text.as_bytes())
        .map_err(|error| Failure::local(format!("could not write file \"{}\": {error}", path.display())))?;
    file.finish()
}

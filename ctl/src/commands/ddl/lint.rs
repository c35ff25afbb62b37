//! `pgctl ddl lint`: analyzes SQL files without a server. It reads the scripts, lints them against the schema dump if
//! there is one, optionally rewrites them with the automatic fixes, and prints the findings.

use super::files::{self, Source};
use super::planning::with_large_stack;
use crate::failure::Failure;
use crate::output::{self, escape_control};
use clap::ValueEnum;
use ddl::analysis::Severity;
use ddl::catalog::Catalog;
use ddl::lint::{AnalyzedFile, Options};
use ddl::migrate::layout::Directory;
use ddl::report;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The default configuration file, in the current directory.
const CONFIG: &str = ".pgctl-ddl.toml";

/// Check SQL scripts for locks, table rewrites and scans, without connecting to a server
///
/// Files are checked together in the order given, and directories in migration order. Down migrations are skipped.
///
/// Findings on a table that an earlier file creates are at most warnings, unless --since marks that file as deployed.
///
/// To suppress a rule, add a comment before or after the statement: -- pgctl:ignore H45 because the table is empty
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl lint migrations/
  pgctl ddl lint --since 0042_add_index.sql migrations/
  pg_dump --schema-only app > schema.sql; pgctl ddl lint --schema schema.sql --pg 15 0042_add_index.sql
  pgctl ddl lint --format github --threshold warning migrations/*.sql
  pgctl ddl lint --fix 0042_add_index.sql
  git show HEAD:up.sql | pgctl ddl lint -

Exit codes:
  0  nothing at or above the threshold
  1  findings at or above the threshold
  2  a file could not be read, or a statement not parsed")]
pub struct Args {
    /// Scripts, directories of scripts, or - for standard input
    #[arg(required = true, value_name = "FILE")]
    paths: Vec<PathBuf>,
    /// Target PostgreSQL major version, 13 to 19 (default: from the configuration file, otherwise 18)
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u16).range(13..=19))]
    pg: Option<u16>,
    /// Dump of the current schema (pg_dump --schema-only), used to look up types, indexes and keys
    #[arg(long, value_name = "FILE")]
    schema: Option<PathBuf>,
    /// First new file; earlier files count as deployed and only supply the schema
    #[arg(long, value_name = "FILE")]
    since: Option<String>,
    /// Assume one transaction per file (detected for goose, dbmate, sql-migrate, Diesel, Prisma, Flyway and others)
    #[arg(long)]
    transaction: bool,
    /// Output format (default: text, or json with -o json)
    #[arg(long, value_enum, value_name = "FORMAT")]
    format: Option<LintFormat>,
    /// Lowest severity that causes exit code 1
    #[arg(long, value_enum, default_value = "danger", value_name = "SEVERITY")]
    threshold: Threshold,
    /// Rules to ignore, in addition to those in the configuration file
    #[arg(long, value_name = "RULE,...", value_delimiter = ',')]
    ignore: Vec<String>,
    /// Rewrite statements that have a safer equivalent; without a target version, use only syntax valid on 13 to 19
    #[arg(long)]
    fix: bool,
    /// Configuration file (default: .pgctl-ddl.toml in the current directory, if there is one)
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum LintFormat {
    Text,
    Json,
    Sarif,
    Github,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Threshold {
    Danger,
    Warning,
    Advice,
}

impl Threshold {
    fn severity(self) -> Severity {
        match self {
            Threshold::Danger => Severity::Danger,
            Threshold::Warning => Severity::Warning,
            Threshold::Advice => Severity::Advice,
        }
    }
}

pub fn run(format: output::Format, args: &Args) -> Result<ExitCode, Failure> {
    let mut options = options(args)?;
    let catalog = match &args.schema {
        Some(path) => schema(path)?,
        None => Catalog::default(),
    };
    let found = files::read(&args.paths);
    let (texts, mut unreadable_files) = partition_by_readability(found.sources);
    // Treat the files as separately deployed migrations.
    options.history = true;
    options.alone = found.non_transactional;
    options.up_sections = found.up_sections;
    for (_, directory) in &found.directories {
        warn_if_not_runnable(directory);
    }
    if let Some(since) = &args.since {
        options.deployed = count_deployed(since, &texts)?;
        // Deployed files are not reported, but a new file that cannot be read must fail the check.
        unreadable_files.retain(|file| file.readable_before > options.deployed);
    }
    let mut analyzed = analyze(texts.clone(), catalog, options)?;
    if args.fix {
        fix(&texts, &analyzed)?;
    }
    analyzed.extend(unreadable_files.into_iter().map(|file| file.analyzed));
    analyzed.extend(found.skipped.iter().map(|path| AnalyzedFile::skipped(path)));
    let default_format = match format {
        output::Format::Json => LintFormat::Json,
        output::Format::Table => LintFormat::Text,
    };
    print_report(args.format.unwrap_or(default_format), &analyzed)?;
    Ok(exit_code(&analyzed, args.threshold.severity()))
}

struct UnreadableFile {
    /// The number of readable files that precede it.
    readable_before: usize,
    analyzed: AnalyzedFile,
}

/// Returns the path and text of each readable file, and the other files.
fn partition_by_readability(sources: Vec<Source>) -> (Vec<(String, String)>, Vec<UnreadableFile>) {
    let (mut texts, mut unreadable) = (Vec::new(), Vec::new());
    for Source { path, text } in sources {
        match text {
            Ok(text) => texts.push((path, text)),
            Err(why) => unreadable.push(UnreadableFile {
                readable_before: texts.len(),
                analyzed: AnalyzedFile::unreadable(&path, why.line, &why.reason),
            }),
        }
    }
    (texts, unreadable)
}

fn warn_if_not_runnable(directory: &Directory) {
    if let Err(error) = directory.check(|_| true, &Default::default(), true) {
        eprintln!(
            "warning: pgctl can only check this directory: {}",
            escape_control(&error.to_string())
        );
    }
}

fn print_report(format: LintFormat, analyzed: &[AnalyzedFile]) -> Result<(), Failure> {
    match format {
        LintFormat::Json => output::json(&report::json(analyzed)),
        LintFormat::Sarif => output::json(&report::sarif(analyzed)),
        LintFormat::Github => print(&report::github(analyzed)),
        LintFormat::Text => print(&report::text(analyzed)),
    }
}

fn exit_code(analyzed: &[AnalyzedFile], threshold: Severity) -> ExitCode {
    let statements = || analyzed.iter().flat_map(|file| &file.statements);
    if statements().any(|statement| report::parse_failure(statement).is_some()) {
        return ExitCode::from(2);
    }
    let mut findings = statements().flat_map(|statement| &statement.verdict.findings);
    if findings.any(|finding| finding.severity >= threshold) {
        return ExitCode::from(1);
    }
    ExitCode::SUCCESS
}

/// Returns the number of files before the one that `since` names, by full path or path suffix.
fn count_deployed(since: &str, texts: &[(String, String)]) -> Result<usize, Failure> {
    let matches_since = |path: &str| {
        let before = path.strip_suffix(since.trim_end_matches('/'));
        before.is_some_and(|before| before.is_empty() || before.ends_with('/'))
    };
    // With Diesel and Prisma, the directory carries the migration's name.
    let is_named_by_since = |path: &str| {
        matches_since(path)
            || Path::new(path)
                .parent()
                .and_then(Path::to_str)
                .is_some_and(matches_since)
    };
    texts
        .iter()
        .position(|(path, _)| is_named_by_since(path))
        .ok_or_else(|| {
            Failure::usage(format!(
                "--since {since}: no input file has this name; specify one of the files being checked"
            ))
        })
}

fn print(text: &str) -> Result<(), Failure> {
    match text.trim_end() {
        "" => Ok(()),
        text => output::line(text),
    }
}

/// Merges the configuration file with the command-line options.
fn options(args: &Args) -> Result<Options, Failure> {
    let path = args
        .config
        .clone()
        .or_else(|| Path::new(CONFIG).exists().then(|| CONFIG.into()));
    let mut version_known = args.pg.is_some();
    let mut options = match path {
        Some(path) => {
            let invalid = |why: String| Failure::usage(format!("{}: {why}", path.display()));
            let text = files::source(&path).text.map_err(|why| invalid(why.reason))?;
            version_known |= Options::sets_version(&text);
            Options::parse(&text).map_err(|error| invalid(error.to_string()))?
        }
        None => Options::default(),
    };
    if let Some(version) = args.pg {
        options.pg = version;
    }
    // Without a target version, fixes must be valid on every supported version.
    options.portable = args.fix && !version_known;
    options.transaction |= args.transaction;
    options.ignore.extend(args.ignore.iter().cloned());
    options
        .check()
        .map_err(|error| Failure::usage(error.to_string()))?;
    Ok(options)
}

/// Loads the `--schema` file. Other input is rejected, because the linter would treat it as a complete schema.
fn schema(path: &Path) -> Result<Catalog, Failure> {
    let path_display = path.display();
    let dump = files::source(path)
        .text
        .map_err(|why| Failure::usage(format!("--schema {path_display}: {why}")))?;
    let (catalog, incomplete) =
        with_large_stack(move || ddl::lint::load_schema_file(&dump))?.map_err(|why| {
            Failure::usage(format!(
                "--schema {path_display}:{}: {}; expected the output of `pg_dump --schema-only`",
                why.line, why.message
            ))
        })?;
    if let Some(incomplete) = incomplete {
        eprintln!(
            "pgctl: --schema {path_display}:{}: {}; objects that are not in the file are treated as unknown, not as missing",
            incomplete.line,
            escape_control(&incomplete.message)
        );
    }
    Ok(catalog)
}

fn analyze(
    texts: Vec<(String, String)>,
    catalog: Catalog,
    options: Options,
) -> Result<Vec<AnalyzedFile>, Failure> {
    with_large_stack(move || ddl::lint::lint(&texts, catalog, &options))
}

/// Rewrites the files in place with their automatic fixes. Standard input is skipped.
fn fix(texts: &[(String, String)], analyzed: &[AnalyzedFile]) -> Result<(), Failure> {
    for ((path, text), file) in texts.iter().zip(analyzed) {
        let (new, count) = ddl::lint::apply_fixes(text, file);
        if count == 0 || path == "-" {
            continue;
        }
        std::fs::write(path, new)
            .map_err(|error| Failure::local(format!("could not write file \"{path}\": {error}")))?;
        let statements = units::counted(count, "statement");
        eprintln!("pgctl: {path}: rewrote {statements}; review the file before running it");
    }
    Ok(())
}

//! `pgctl logs`: prints the agent's journal and the server's log on this node.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::local_node::{self, DEFAULT_CONFIG};
use crate::output;
use crate::pg_tools::PostgresSection;
use crate::repositories::Repositories;
use nix::unistd::{Uid, User};
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader};

const POLL: Duration = Duration::from_millis(250);

/// Show the logs of this node's agent and PostgreSQL server
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl logs\n  pgctl logs --server --follow")]
pub struct Args {
    /// Show only the agent's log
    #[arg(long, conflicts_with = "server")]
    agent: bool,
    /// Show only the server's log
    #[arg(long)]
    server: bool,
    /// Number of recent lines to show from each log
    #[arg(
        long = "last",
        alias = "lines",
        short = 'n',
        value_name = "COUNT",
        default_value = "30"
    )]
    lines: usize,
    /// Keep printing new lines
    #[arg(long, short = 'f')]
    follow: bool,
    /// Node configuration file
    #[arg(long, value_name = "FILE", env = "PGCTL_NODE_CONFIG", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    if let Some(selected) = globals.selected_cluster().await? {
        let (name, system_id) = Repositories::in_file(&args.config).own_cluster()?;
        selected.check("this node", &name.unwrap_or_default(), system_id.as_deref())?;
    }
    let data_dir = if args.agent {
        None
    } else {
        data_directory(&args.config)?
    };
    // With `--agent`, or on a witness, there is only the agent's log.
    let Some(data_dir) = data_dir else {
        return match args.server {
            true => Err(Failure::usage("this node is a witness and has no server")),
            false => print_journal(args).await,
        };
    };
    // An unreadable journal is only a warning here, so that the server's log is still shown.
    let print_agent_log = async {
        if !args.server
            && let Err(failure @ Failure::Refused { .. }) = print_journal(args).await
        {
            eprintln!("pgctl: {}", failure.message());
        }
        Ok(())
    };
    if args.follow {
        return tokio::try_join!(print_agent_log, print_server_log(&data_dir, args)).map(drop);
    }
    print_agent_log.await?;
    print_server_log(&data_dir, args).await
}

/// Prints the last lines, and with `--follow` the later ones.
async fn print_journal(args: &Args) -> Result<(), Failure> {
    let print = |line: &str| output::one_line(format!("agent  | {line}"));
    // The journal is read backward, because it is not known how many of its lines are omitted.
    let mut recent = Vec::new();
    read_journal(&["--reverse"], |line| {
        recent.push(line.to_owned());
        Ok(recent.len() < args.lines)
    })
    .await?;
    recent
        .iter()
        .take(args.lines)
        .rev()
        .try_for_each(|line| print(line))?;
    match args.follow {
        true => read_journal(&["--follow", "--lines=0"], |line| print(line).map(|()| true)).await,
        false => Ok(()),
    }
}

/// Passes each relevant line to `take`, for as long as that returns true.
async fn read_journal(
    options: &[&str],
    mut take: impl FnMut(&str) -> Result<bool, Failure>,
) -> Result<(), Failure> {
    let failed = |why: String| {
        Failure::local(format!(
            "could not read the journal: {why}; without systemd, the agent logs to its standard error"
        ))
    };
    let mut journal = tokio::process::Command::new("journalctl")
        .args([
            "--quiet",
            "--no-pager",
            "--output=short-iso",
            "--unit=pgctl-agent",
        ])
        .args(options)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| failed(error.to_string()))?;
    if let Some(output) = journal.stdout.take() {
        let mut lines = BufReader::new(output).split(b'\n');
        while let Ok(Some(line)) = lines.next_segment().await {
            let line = String::from_utf8_lossy(&line);
            if !is_about_leftover_processes(&line) && !take(&line)? {
                return Ok(());
            }
        }
    }
    match journal.wait().await.map_err(|error| failed(error.to_string()))? {
        status if status.success() => Ok(()),
        status => Err(failed(status.to_string())),
    }
}

/// At each restart of the agent, systemd logs these lines for each process of the server, which is meant to keep running.
fn is_about_leftover_processes(line: &str) -> bool {
    let texts = [
        "Found left-over process",
        "remains running after unit stopped",
        "This usually indicates unclean termination",
    ];
    line.contains(" systemd[1]: ") && texts.iter().any(|text| line.contains(text))
}

/// Returns the data directory, or `None` on a witness, which runs no server.
fn data_directory(config: &Path) -> Result<Option<PathBuf>, Failure> {
    let file = local_node::read(config)?;
    if file.is_witness() {
        return Ok(None);
    }
    let postgres = PostgresSection::of(&file).map_err(|error| local_node::unparsable(config, &error))?;
    // The server's account controls these paths, so they are opened with its privileges.
    if Uid::effective().is_root() {
        let name = postgres.os_user.as_deref().unwrap_or("postgres");
        let user = User::from_name(name)
            .ok()
            .flatten()
            .ok_or_else(|| Failure::local(format!("user \"{name}\" does not exist")))?;
        os_account::register(&user).map_err(|error| Failure::local(error.to_string()))?;
    }
    Ok(postgres.data_dir)
}

fn server_log_error(error: io::Error) -> Failure {
    Failure::local(format!("could not read the server's log: {error}"))
}

fn print_server_line(line: &str) -> Result<(), Failure> {
    output::one_line(format!("server | {line}"))
}

fn newest_server_log(data_dir: &Path) -> Option<PathBuf> {
    os_account::server_log::newest(data_dir, |_format| true)
}

async fn print_server_log(data_dir: &Path, args: &Args) -> Result<(), Failure> {
    let path = newest_server_log(data_dir)
        .ok_or_else(|| Failure::local("the server has no log file yet, or it requires sudo"))?;
    // The recent lines and the following ones come from one descriptor, so that none is missed between them.
    let mut file = os_account::open(&path).map_err(server_log_error)?;
    for line in last_lines(&mut file, args.lines).map_err(server_log_error)? {
        print_server_line(&line)?;
    }
    if args.follow {
        follow_server_log(data_dir, file).await?;
    }
    Ok(())
}

/// Returns up to `count` lines from the end of `file`, and leaves its position after them.
fn last_lines(file: &mut File, count: usize) -> io::Result<Vec<String>> {
    let size = file.metadata()?.len();
    let start = size.saturating_sub(limits::FILE_BYTES as u64);
    file.seek(SeekFrom::Start(start))?;
    let mut tail = Vec::new();
    Read::take(file, size - start).read_to_end(&mut tail)?;
    let tail = String::from_utf8_lossy(&tail);
    // A read that begins inside the file can begin inside a line.
    let lines: Vec<&str> = tail.lines().skip(usize::from(start > 0)).collect();
    let skipped = lines.len().saturating_sub(count);
    Ok(lines.into_iter().skip(skipped).map(str::to_owned).collect())
}

/// Polls `file` for new complete lines, and switches files when the log is rotated.
async fn follow_server_log(data_dir: &Path, mut file: File) -> Result<(), Failure> {
    let inode = |file: &File| file.metadata().map(|metadata| metadata.ino()).ok();
    let mut unprinted = Vec::new();
    loop {
        tokio::time::sleep(POLL).await;
        file.read_to_end(&mut unprinted).map_err(server_log_error)?;
        let complete = unprinted
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |last| last + 1);
        String::from_utf8_lossy(unprinted.drain(..complete).as_slice())
            .lines()
            .try_for_each(print_server_line)?;
        if let Some(newest) = newest_server_log(data_dir).and_then(|path| os_account::open(path).ok())
            && inode(&newest) != inode(&file)
        {
            file = newest;
        }
    }
}

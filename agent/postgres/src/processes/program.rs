//! Runs PostgreSQL's utility programs, such as `initdb`, `pg_basebackup` and `pg_rewind`.

use crate::error::{DISK_FULL_MESSAGE, reports_disk_full};
use crate::{PgError, Programs};
use pg_client::settings::{Group, options, overrides};
use std::ffi::OsString;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;

/// How much of a program's output is kept for error messages.
const KEPT_OUTPUT_BYTES: usize = 16 << 10;

/// Longer lines are split.
const MAX_LINE_BYTES: usize = 64 << 10;

/// A program to run as the server's user.
pub struct Program {
    name: &'static str,
    /// The program's directory, if it is not that of the server's binaries.
    bin_dir: Option<PathBuf>,
    working_dir: Option<PathBuf>,
    args: Vec<OsString>,
    env: Vec<(&'static str, String)>,
}

impl Program {
    pub fn new(name: &'static str) -> Program {
        Program {
            name,
            bin_dir: None,
            working_dir: None,
            args: Vec::new(),
            env: Vec::new(),
        }
    }

    /// Returns the server in single-user mode. It bypasses the [login block](pg_client::login_block) of a major upgrade,
    /// which would apply to that mode too.
    pub fn single_user(data_dir: &Path) -> Program {
        let program = Program::new("postgres").arg("--single").arg("-D").arg(data_dir);
        program.arg("-c").arg(pg_client::login_block::BYPASS)
    }

    /// Runs the program from another version's binary directory.
    #[must_use]
    pub fn with_bin_dir(mut self, dir: &Path) -> Program {
        self.bin_dir = Some(dir.to_owned());
        self
    }

    #[must_use]
    pub fn with_working_dir(mut self, dir: &Path) -> Program {
        self.working_dir = Some(dir.to_owned());
        self
    }

    #[must_use]
    pub fn arg(mut self, arg: impl Into<OsString>) -> Program {
        self.args.push(arg.into());
        self
    }

    /// Sets an environment variable. Use this for secrets, which must not appear on the command line.
    #[must_use]
    pub fn env(mut self, name: &'static str, value: String) -> Program {
        self.env.push((name, value));
        self
    }
}

impl Programs<'_> {
    /// Runs `program` to completion and returns its output, which is also written to a transcript in the state
    /// directory. `is_progress_line` is called with every line. Those for which it returns true are omitted from both.
    ///
    /// The program is killed if this future is dropped. If the agent dies, it exits at its next write because the pipe
    /// is closed.
    ///
    /// # Errors
    ///
    /// Returns [`PgError::Program`] with the last lines of output if the program fails.
    pub(crate) async fn run(
        self,
        program: Program,
        mut is_progress_line: impl FnMut(&str) -> bool + Send,
    ) -> Result<String, PgError> {
        let path = match &program.bin_dir {
            Some(dir) => dir.join(program.name),
            None => self.binaries.program(program.name),
        };
        let log = self.transcript_path(program.name);
        let mut transcript = std::fs::File::create(&log).map_err(PgError::file("create", &log))?;
        let (mut child, mut reader) = self.spawn_piped(&program, &path)?;
        let mut lines = LineSplitter::default();
        let mut output = String::new();
        let mut buffer = vec![0; 8192];
        loop {
            let length = reader
                .read(&mut buffer)
                .await
                .map_err(process_error("read from", &path))?;
            for line in lines.feed(&buffer[..length]) {
                if is_progress_line(&line) {
                    continue;
                }
                // Failing to write the transcript, for example on a full disk, must not fail the job.
                let _ = writeln!(transcript, "{line}");
                output.push_str(&line);
                output.push('\n');
                trim_front(&mut output);
            }
            if length == 0 {
                break;
            }
        }
        let status = child.wait().await.map_err(process_error("wait for", &path))?;
        if status.success() {
            return Ok(output);
        }
        let tail = last_lines(&output);
        Err(PgError::Program {
            program: program.name,
            status: status.to_string(),
            disk_full: reports_disk_full(&tail),
            output: tail,
            advice: advice(program.name, &output),
            log,
        })
    }

    /// Starts `program` from `path`. Returns the process, and a pipe with its standard output and standard error.
    fn spawn_piped(
        self,
        program: &Program,
        path: &Path,
    ) -> Result<(tokio::process::Child, pipe::Receiver), PgError> {
        let (reader, writer) = std::io::pipe().map_err(process_error("open a pipe for", path))?;
        let mut command = self.program_command(path);
        command
            .args(&program.args)
            // pg_rewind runs restore_command.
            .envs(self.account.environment.variables())
            .envs(program.env.iter().map(|(k, v)| (k, v)));
        command
            .stdin(Stdio::null())
            .stdout(
                writer
                    .try_clone()
                    .map_err(process_error("open a pipe for", path))?,
            )
            .stderr(writer);
        if let Some(dir) = &program.working_dir {
            command.current_dir(dir);
        }
        let mut command = tokio::process::Command::from(command);
        let child = command
            .kill_on_drop(true)
            .spawn()
            .map_err(process_error("start", path))?;
        // The command holds the write end of the pipe, which must be closed for the output to end.
        drop(command);
        let reader =
            pipe::Receiver::from_owned_fd(OwnedFd::from(reader)).map_err(process_error("read from", path))?;
        Ok((child, reader))
    }

    pub(crate) fn transcript_path(self, program: &str) -> PathBuf {
        self.config.state_dir.join(format!("{program}.log"))
    }
}

/// Returns a closure for `map_err` that adds the failed action and the program's path to an I/O error.
fn process_error(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> PgError + use<> {
    let action = format!("{action} {}", path.display());
    move |source| PgError::Process { action, source }
}

/// Joins the last four lines of `output` that are not blank.
fn last_lines(output: &str) -> String {
    let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(4)..].join(" | ")
}

/// Splits output at line ends and at the carriage returns of progress reports.
#[derive(Default)]
struct LineSplitter {
    /// The bytes of the incomplete last line.
    rest: Vec<u8>,
}

impl LineSplitter {
    /// Returns the lines that `bytes` completes. An empty slice marks the end of the output, and completes the last
    /// line.
    fn feed(&mut self, bytes: &[u8]) -> Vec<String> {
        self.rest.extend_from_slice(bytes);
        let complete = match self.rest.iter().rposition(|byte| matches!(byte, b'\n' | b'\r')) {
            _ if bytes.is_empty() => self.rest.len(),
            Some(last) => last + 1,
            None if self.rest.len() > MAX_LINE_BYTES => self.rest.len(),
            None => return Vec::new(),
        };
        let taken: Vec<u8> = self.rest.drain(..complete).collect();
        let lines = taken
            .split(|byte| matches!(byte, b'\n' | b'\r'))
            .filter(|line| !line.is_empty());
        lines
            .map(|line| String::from_utf8_lossy(line).into_owned())
            .collect()
    }
}

/// Discards the beginning of `output` once it is twice as long as `KEPT_OUTPUT_BYTES`.
fn trim_front(output: &mut String) {
    if output.len() > 2 * KEPT_OUTPUT_BYTES {
        let from = (output.len() - KEPT_OUTPUT_BYTES..).find(|at| output.is_char_boundary(*at));
        output.drain(..from.unwrap_or(0));
    }
}

const WAL_GONE_ADVICE: &str =
    "the WAL back to the point of divergence is no longer available, so the node will be reinitialized";

/// Returns a hint for common failures, recognized by the programs' messages in the C locale.
fn advice(program: &str, output: &str) -> &'static str {
    let causes = [
        (
            DISK_FULL_MESSAGE,
            "free space on the file system of the data directory",
        ),
        (
            "password authentication failed",
            "the role has a different password on the source server; check that the primary's agent has \
             updated its roles",
        ),
        (
            "no pg_hba.conf entry",
            "pg_hba.conf on the source server lacks the pgctl-agent block; check that an agent manages \
             that server",
        ),
        (
            "Connection refused",
            "check that the source is up and its listen_addresses cover that address",
        ),
        ("could not translate host name", "check the source's address"),
        ("timeout expired", "check the network to the source"),
        (
            "Permission denied",
            "the server's user must be able to read every file in the local and source data \
             directories; change the owner of the reported file or move it away, and check its parent \
             directories",
        ),
        ("could not open file", WAL_GONE_ADVICE),
        ("could not find previous WAL record", WAL_GONE_ADVICE),
    ];
    let applies = |advice| advice != WAL_GONE_ADVICE || program == "pg_rewind";
    let cause = causes
        .iter()
        .find(|(pattern, advice)| output.contains(pattern) && applies(*advice));
    cause.map_or("check the program's output", |(_, advice)| advice)
}

impl Programs<'_> {
    /// Returns a command that runs `path` as the server's user, with untranslated messages. A client program that works in
    /// the databases gets the overrides for a superuser. The others connect as other roles, or start a server, whose WAL
    /// receiver would inherit them.
    #[must_use]
    pub fn program_command(self, path: &Path) -> std::process::Command {
        self.launch(path, path, |_| {})
    }

    /// Returns the command of a temporary server.
    pub(crate) fn postgres(self, bin_dir: &Path) -> std::process::Command {
        let mut command = self.program_command(&bin_dir.join("postgres"));
        command.envs(self.account.environment.variables());
        command
    }

    /// Like [`Programs::program_command`], where `launcher` is to run `path`.
    pub(crate) fn launch(
        self,
        launcher: &Path,
        path: &Path,
        before: impl FnOnce(&mut std::process::Command),
    ) -> std::process::Command {
        const CLIENTS: [&str; 6] = [
            "pg_amcheck",
            "pg_dump",
            "pg_dumpall",
            "pg_upgrade",
            "psql",
            "vacuumdb",
        ];
        let mut command = self.account.command(launcher, before);
        if CLIENTS.iter().any(|name| path.ends_with(name)) {
            command.env(
                "PGOPTIONS",
                options(&overrides(self.binaries.major(), &[Group::Output])),
            );
        }
        command.env("LC_ALL", "C");
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn output_is_split_at_progress_reports_too() {
        let mut lines = LineSplitter::default();
        assert_eq!(lines.feed(b"  1/10 kB\r  2/"), vec!["  1/10 kB"]);
        assert_eq!(lines.feed(b"10 kB\r\ndone"), vec!["  2/10 kB"]);
        assert_eq!(lines.feed(b""), vec!["done"]);
        assert!(lines.feed(b"").is_empty());
    }

    #[test]
    fn advice_matches_the_cause() {
        assert!(advice("pg_rewind", "write failed: No space left on device").contains("space"));
        let unreadable = "could not open file \"./postgresql.conf.2024\": Permission denied";
        assert!(advice("pg_rewind", unreadable).contains("owner"));
        assert!(
            advice(
                "pg_rewind",
                "FATAL:  password authentication failed for user \"r\""
            )
            .contains("password")
        );
    }

    #[test]
    fn unterminated_line_uses_bounded_memory() {
        let mut lines = LineSplitter::default();
        let mut taken = 0;
        for _ in 0..100 {
            taken += lines.feed(&[b'x'; 8192]).iter().map(String::len).sum::<usize>();
            assert!(lines.rest.len() <= MAX_LINE_BYTES);
        }
        taken += lines.feed(b"").iter().map(String::len).sum::<usize>();
        assert_eq!(taken, 100 * 8192, "nothing is lost");
    }

    proptest! {
        #[test]
        fn lines_do_not_depend_on_chunking(
            output in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..300),
                mangled::bytes("  1/10 kB\r  2/10 kB\r\npg_basebackup: warning: ä\ndone".as_bytes()),
            ],
            ends in proptest::collection::vec(any::<proptest::sample::Index>(), 0..6),
        ) {
            let mut ends: Vec<usize> = ends.iter().map(|end| end.index(output.len() + 1)).collect();
            ends.push(output.len());
            ends.sort_unstable();
            let (mut lines, mut found, mut from) = (LineSplitter::default(), Vec::new(), 0);
            for end in ends {
                if end > from {
                    found.extend(lines.feed(&output[from..end]));
                    from = end;
                }
            }
            found.extend(lines.feed(b""));
            let expected: Vec<String> = output
                .split(|byte| matches!(byte, b'\n' | b'\r'))
                .filter(|line| !line.is_empty())
                .map(|line| String::from_utf8_lossy(line).into_owned())
                .collect();
            prop_assert_eq!(found, expected);
        }

        #[test]
        fn keeps_a_bounded_tail_of_the_output(
            pieces in proptest::collection::vec((mangled::any_text(0..9), 1..2_000_usize), 0..12),
        ) {
            let (mut kept, mut all) = (String::new(), String::new());
            for (text, times) in &pieces {
                let piece = &text.repeat(*times);
                kept.push_str(piece);
                all.push_str(piece);
                trim_front(&mut kept);
                prop_assert!(kept.len() <= 2 * KEPT_OUTPUT_BYTES && all.ends_with(&kept));
            }
        }
    }
}

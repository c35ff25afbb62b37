//! The kernel's table of processes, as far as it tells whose server a process belongs to.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// A folder's identity, which a rename, a symbolic link or another mount of it does not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderId {
    device: u64,
    inode: u64,
    /// Distinguishes a later directory that reuses the inode number. `None` if the file system keeps no birth time, or
    /// if an agent up to 0.3.0 recorded the identity.
    #[serde(default)]
    birth: Option<Duration>,
}

impl FolderId {
    pub fn of(path: &Path) -> Option<FolderId> {
        FolderId::look_up(path).ok()
    }

    fn look_up(path: &Path) -> io::Result<FolderId> {
        let metadata = std::fs::metadata(path)?;
        Ok(FolderId {
            device: metadata.dev(),
            inode: metadata.ino(),
            birth: metadata
                .created()
                .ok()
                .and_then(|time| time.duration_since(UNIX_EPOCH).ok()),
        })
    }

    /// Whether both can be the same directory. An unknown birth time matches, because missing a server process would
    /// produce a false fence receipt.
    pub fn matches(&self, other: &FolderId) -> bool {
        (self.device, self.inode) == (other.device, other.inode)
            && self
                .birth
                .zip(other.birth)
                .is_none_or(|(ours, theirs)| ours == theirs)
    }
}

/// When a process started.
#[must_use]
pub fn process_start_time(pid: i32) -> Option<agent_core::time::WallTime> {
    /// Linux reports times in hundredths of a second, whatever the kernel's own tick is.
    const MS_PER_TICK: u64 = 10;
    let since_boot = Process::read(pid)?.started * MS_PER_TICK;
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    let boot: u64 = stat
        .lines()
        .find_map(|line| line.strip_prefix("btime "))?
        .parse()
        .ok()?;
    Some(agent_core::time::WallTime(boot * 1000 + since_boot))
}

/// The ids of everything that runs, waits or has ended and was not reaped.
pub fn pids() -> io::Result<Vec<i32>> {
    let mut pids = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        pids.extend(
            entry?
                .file_name()
                .to_str()
                .and_then(|name| name.parse::<i32>().ok()),
        );
    }
    Ok(pids)
}

/// The processes at work in one of these folders: a single question for each process that runs, so that the table can be
/// gone through while the machine is busy.
///
/// # Errors
/// If the table cannot be read: that is no sign that nobody is there.
pub fn at_work_in(folders: &[FolderId]) -> io::Result<Vec<Process>> {
    let mut found = Vec::new();
    for pid in pids()? {
        if works_in(pid, folders)? {
            found.extend(Process::read(pid).filter(Process::is_alive));
        }
    }
    Ok(found)
}

/// Whether it is a server process at work in one of these folders: PostgreSQL's processes never leave theirs. An
/// operator's shell in the same folder is none.
fn works_in(pid: i32, folders: &[FolderId]) -> io::Result<bool> {
    match FolderId::look_up(Path::new(&format!("/proc/{pid}/cwd"))) {
        Ok(folder) => Ok(folders.iter().any(|known| known.matches(&folder)) && runs_postgres(pid)),
        // It has ended, or belongs to the kernel; or to somebody whose server this could not be.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied
            ) || error.raw_os_error() == Some(libc::ESRCH) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

/// Compared by the program's name, not its path: a package upgrade replaces the file under a running server.
fn runs_postgres(pid: i32) -> bool {
    std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| {
        let name = exe
            .file_name()
            .map(|name| name.to_string_lossy().into_owned())
            .unwrap_or_default();
        name.strip_suffix(" (deleted)").unwrap_or(&name) == "postgres"
    })
}

/// The server's own processes, by the beginning of their titles. A walsender hands out WAL that is written, and commits nothing.
const NEVER_ANSWER: [&str; 13] = [
    "archiver",
    "autovacuum launcher",
    "background writer",
    "checkpointer",
    "io worker",
    "logger",
    "slotsync worker",
    "startup",
    "stats collector",
    "walreceiver",
    "walsender",
    "walsummarizer",
    "walwriter",
];

/// One line of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    pub pid: i32,
    pub parent: i32,
    /// The kernel's letter for its state.
    state: u8,
    /// When it was started, in clock ticks since boot: with `pid`, its identity for as long as the machine is up.
    pub started: u64,
}

impl Process {
    /// `None` where there is no such process.
    pub fn read(pid: i32) -> Option<Process> {
        // The name in it may be no text.
        let line = std::fs::read(format!("/proc/{pid}/stat")).ok()?;
        parse_stat(&String::from_utf8_lossy(&line))
    }

    /// The processes that it has forked and that have not ended. Only a first look: one that ends meanwhile may hide
    /// another.
    pub fn children(&self) -> Vec<Process> {
        let list = std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.pid));
        let pids = list.unwrap_or_default();
        pids.split_whitespace()
            .filter_map(|pid| Process::read(pid.parse().ok()?))
            .filter(Process::is_alive)
            .collect()
    }

    /// It can still execute: it is neither a zombie nor being taken apart.
    pub fn is_alive(&self) -> bool {
        !matches!(self.state, b'Z' | b'X' | b'x')
    }

    /// Whether a signal has stopped it.
    pub fn is_stopped(&self) -> bool {
        self.state == b'T'
    }

    /// Whether it is in uninterruptible sleep, usually for a disk.
    pub fn waits_for_io(&self) -> bool {
        self.state == b'D'
    }

    /// Sends a signal. A process that has exited meanwhile needs none.
    pub fn signal(&self, signal: Signal) {
        let _ = kill(Pid::from_raw(self.pid), signal);
    }

    /// The counter `name` in one of its files under `/proc`.
    pub fn counter(&self, file: &str, name: &str) -> Option<u64> {
        let text = std::fs::read_to_string(format!("/proc/{}/{file}", self.pid)).ok()?;
        text.lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.trim().parse().ok())
    }

    /// Whether this very process, not a later one of the same id, is still alive.
    pub fn still_alive(&self) -> bool {
        Process::read(self.pid).is_some_and(|now| now.started == self.started && now.is_alive())
    }

    /// Whether it is a server process at work on `data_dir`.
    pub fn serves(&self, data_dir: FolderId) -> bool {
        works_in(self.pid, &[data_dir]).unwrap_or(false)
    }

    /// Whether it is one of the children that a postmaster forks; those replace their command line by a title.
    pub fn is_backend(&self) -> bool {
        self.title().starts_with("postgres: ")
    }

    /// Whether it may tell a client that something was committed.
    pub fn answers_clients(&self) -> bool {
        // Others are the postmaster, or a program that the server runs.
        self.title().starts_with("postgres: ") && !self.is_the_servers_own()
    }

    /// Whether its title says that it works for the server, and for no client. One that was just forked does not say it yet.
    pub fn is_the_servers_own(&self) -> bool {
        self.is_one_of(&NEVER_ANSWER)
    }

    /// Whether its title begins with one of these process types.
    pub fn is_one_of(&self, roles: &[&str]) -> bool {
        let title = self.title();
        let Some(rest) = title.strip_prefix("postgres: ") else {
            return false;
        };
        let is_own = |text: &str| roles.iter().any(|role| text.starts_with(role));
        // The cluster's name may stand before it.
        is_own(rest) || rest.split_once(": ").is_some_and(|(_, rest)| is_own(rest))
    }

    /// The command line, or the title that PostgreSQL has put in its place.
    pub fn title(&self) -> String {
        let raw = std::fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        String::from_utf8_lossy(&raw).replace('\0', " ").trim().to_owned()
    }
}

/// The postmaster of `data_dir`, wherever it was started from and whatever `postmaster.pid` says.
pub fn find_postmaster(data_dir: FolderId) -> Option<Process> {
    let found = at_work_in(&[data_dir]).unwrap_or_default();
    found.into_iter().find(|process| is_postmaster(process, data_dir))
}

/// Whether `process` is alive and the postmaster of `data_dir`.
pub fn is_postmaster(process: &Process, data_dir: FolderId) -> bool {
    let fits = |process: &Process| process.is_alive() && process.serves(data_dir) && !process.is_backend();
    // A child that was forked a moment ago still carries its parent's command line.
    fits(process) && !Process::read(process.parent).is_some_and(|parent| fits(&parent))
}

fn parse_stat(line: &str) -> Option<Process> {
    // The second field is the name in parentheses, which may itself hold blanks and parentheses.
    let (head, rest) = line.split_at(line.rfind(')')?);
    let pid = head.split_whitespace().next()?.parse().ok()?;
    let mut fields = rest[1..].split_whitespace();
    let state = *fields.next()?.as_bytes().first()?;
    let parent = fields.next()?.parse().ok()?;
    let started = fields.nth(17)?.parse().ok()?;
    Some(Process {
        pid,
        parent,
        state,
        started,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn reads_a_process_with_an_awkward_name() {
        let line = "4242 (a) b (c) S 17 4242 4242 0 -1 4194560 1 0 0 0 1 2 0 0 20 0 1 0 98765 1 1 1";
        let process = parse_stat(line).expect("a well-formed line");
        assert_eq!((process.pid, process.parent, process.started), (4242, 17, 98_765));
        assert!(process.is_alive());
    }

    #[test]
    fn a_zombie_is_not_alive() {
        let mut child = std::process::Command::new("true").spawn().expect("a process");
        let pid = i32::try_from(child.id()).expect("a process id");
        while Process::read(pid).is_some_and(|process| process.is_alive()) {
            std::thread::yield_now();
        }
        assert!(Process::read(pid).is_some(), "it was reaped by somebody else");
        child.wait().expect("to reap it");
    }

    #[test]
    fn this_test_is_no_server() {
        let own = Process::read(std::process::id().cast_signed()).expect("this process");
        let folder = FolderId::of(&std::env::current_dir().expect("a folder")).expect("its identity");
        assert!(!own.serves(folder));
        assert!(own.still_alive());
    }

    #[test]
    fn a_directory_that_reuses_an_inode_is_a_different_one() {
        let born_at = |seconds: Option<u64>| FolderId {
            device: 1,
            inode: 2,
            birth: seconds.map(Duration::from_secs),
        };
        assert!(born_at(Some(5)).matches(&born_at(Some(5))));
        assert!(!born_at(Some(5)).matches(&born_at(Some(6))));
        let released: FolderId =
            serde_json::from_str(r#"{"device":1,"inode":2}"#).expect("the format of 0.3.0");
        assert!(released.matches(&born_at(Some(6))));
        assert!(!released.matches(&FolderId { inode: 3, ..released }));
    }

    const LINE: &str = "4242 (a) b (c) S 17 4242 4242 0 -1 4194560 1 0 0 0 1 2 0 0 20 0 1 0 98765 1 1 1";

    #[test]
    fn a_process_whose_name_is_no_text_is_seen() {
        // A name is cut at 15 bytes, in the middle of a letter if it comes so.
        let line = b"4242 (\xc3\xa4\xc3) S 17 4242 4242 0 -1 4194560 1 0 0 0 1 2 0 0 20 0 1 0 98765 1 1 1";
        let process = parse_stat(&String::from_utf8_lossy(line)).expect("a well-formed line");
        assert_eq!((process.pid, process.started), (4242, 98_765));
    }

    proptest! {
        #[test]
        fn no_name_hides_a_process_or_makes_it_another(name in mangled::any_text(0..16)) {
            let line = LINE.replacen("a) b (c", &name, 1);
            let found = parse_stat(&line);
            prop_assert_eq!(found, parse_stat(LINE));
        }

        #[test]
        fn a_mangled_line_is_a_process_with_all_its_numbers_or_none(
            line in prop_oneof![mangled::any_text(0..120), mangled::text(LINE)],
        ) {
            if let Some(process) = parse_stat(&line) {
                let (name_end, fields) = (line.rfind(')').expect("a name"), &line);
                let fields: Vec<&str> = fields[name_end + 1..].split_whitespace().collect();
                prop_assert_eq!(fields[1].parse(), Ok(process.parent));
                prop_assert_eq!(fields[19].parse(), Ok(process.started));
            }
        }
    }
}

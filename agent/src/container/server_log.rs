//! Copies PostgreSQL's log to the container's standard output.
//!
//! The server keeps writing to files, because the agent reads them to explain failures, and because a blocked output
//! must not stall the server.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The most that is read at once. A longer line is split.
const CHUNK_BYTES: usize = 64 << 10;
/// How long the container's exit waits for the last lines to be written.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The thread that copies the log. Dropping it copies the remaining lines.
pub(super) struct Forwarder {
    stop: mpsc::Sender<()>,
    /// Disconnects when the thread ends.
    ended: mpsc::Receiver<()>,
}

impl Forwarder {
    /// Copies everything that the server in `data_dir` logs from now on.
    pub(super) fn start(data_dir: &Path) -> io::Result<Forwarder> {
        let mut logs = Logs::at_end(data_dir);
        let (stop, stopped) = mpsc::channel();
        let (running, ended) = mpsc::channel();
        std::thread::Builder::new()
            .name("server-log".to_owned())
            .spawn(move || {
                // Dropping this sender at the end of the thread disconnects `ended`.
                let _running = running;
                loop {
                    let is_last = stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout);
                    logs.copy(&mut io::stdout());
                    if is_last {
                        return;
                    }
                }
            })?;
        Ok(Forwarder { stop, ended })
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        let _ = self.ended.recv_timeout(DRAIN_TIMEOUT);
    }
}

struct Logs {
    data_dir: PathBuf,
    /// The open files by device and inode, which a rename does not change.
    files: BTreeMap<(u64, u64), Log>,
}

struct Log {
    file: File,
    /// The number of bytes that have been copied or skipped.
    position: u64,
}

impl Logs {
    /// Skips the lines of earlier containers.
    fn at_end(data_dir: &Path) -> Logs {
        let mut logs = Logs {
            data_dir: data_dir.components().collect(),
            files: BTreeMap::new(),
        };
        logs.open_new_files();
        for log in logs.files.values_mut() {
            log.position = log.file.metadata().map_or(0, |metadata| metadata.len());
        }
        logs
    }

    /// Lists the default log directory, and the current files of any other `log_directory`.
    fn paths(&self) -> Vec<PathBuf> {
        // The default directory is next to the data directory, and has its name with the suffix `.log`.
        let mut directory = self.data_dir.clone().into_os_string();
        directory.push(".log");
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        // Each line of `current_logfiles` is a log format, a space and a path.
        let current = os_account::read_to_string(self.data_dir.join("current_logfiles")).unwrap_or_default();
        let current = current.lines().filter_map(|line| line.split_once(' '));
        entries
            .map(|entry| entry.path())
            .chain(current.map(|(_, path)| self.data_dir.join(path)))
            .collect()
    }

    fn open_new_files(&mut self) {
        for file in self.paths().iter().filter_map(|path| os_account::open(path).ok()) {
            if let Ok(metadata) = file.metadata() {
                let id = (metadata.dev(), metadata.ino());
                self.files.entry(id).or_insert(Log { file, position: 0 });
            }
        }
    }

    /// Writes the new lines of all files, in the order of their last change.
    fn copy(&mut self, output: &mut impl Write) {
        self.open_new_files();
        let mut logs: Vec<&mut Log> = self.files.values_mut().collect();
        logs.sort_by_cached_key(|log| log.file.metadata().and_then(|it| it.modified()).ok());
        for log in logs {
            // After an error, the next call continues at the same position.
            let _ = log.copy(output);
        }
        // An open file would keep its disk space after its deletion.
        self.files
            .retain(|_, log| log.file.metadata().is_ok_and(|metadata| metadata.nlink() > 0));
    }
}

impl Log {
    fn copy(&mut self, output: &mut impl Write) -> io::Result<()> {
        let length = self.file.metadata()?.len();
        // The server truncates last week's file.
        if length < self.position {
            self.position = 0;
        }
        while self.position < length {
            let mut chunk = vec![0; CHUNK_BYTES];
            let read = self.file.read_at(&mut chunk, self.position)?;
            let complete = match chunk[..read].iter().rposition(|byte| *byte == b'\n') {
                Some(last) => last + 1,
                None if read == CHUNK_BYTES => read,
                None => break,
            };
            output.write_all(&chunk[..complete])?;
            self.position += complete as u64;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn append(path: &Path, text: &str) {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(text.as_bytes()))
            .expect("writable");
    }

    fn copied(logs: &mut Logs) -> String {
        let mut output = Vec::new();
        logs.copy(&mut output);
        String::from_utf8(output).expect("text")
    }

    #[test]
    fn copies_each_new_line_once() {
        let volume = tempfile::tempdir().expect("a temporary directory");
        let (data, directory) = (volume.path().join("data"), volume.path().join("data.log"));
        for path in [&data, &directory] {
            fs::create_dir(path).expect("writable");
        }
        let (monday, closed) = (directory.join("Mon.log"), directory.join("Mon.log.closed-1"));
        append(&monday, "of an earlier container\n");
        let mut logs = Logs::at_end(&data);
        append(&monday, "first\nsec");
        assert_eq!(copied(&mut logs), "first\n");
        fs::rename(&monday, &closed).expect("writable");
        append(&closed, "ond\n");
        assert_eq!(copied(&mut logs), "second\n");

        append(&closed, "before the deletion\n");
        fs::remove_file(&closed).expect("writable");
        assert_eq!(copied(&mut logs), "before the deletion\n");
        assert!(logs.files.is_empty());

        let long = "x".repeat(2 * CHUNK_BYTES + 1) + "\n";
        append(&monday, &long);
        assert_eq!(copied(&mut logs), long);
        fs::write(&monday, "truncated\n").expect("writable");
        assert_eq!(copied(&mut logs), "truncated\n");

        append(&data.join("own.log"), "elsewhere\n");
        append(&data.join("current_logfiles"), "stderr own.log\n");
        assert_eq!(copied(&mut logs), "elsewhere\n");
        assert_eq!(copied(&mut logs), "");
    }
}

//! Brings to the disk what has been written, while more is on its way. With one flush at the end, the disk has nothing to do until then.

use std::fs::File;
use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

/// Bytes that are written between two flushes. Fewer cost more commits of the file system's journal.
const STEP: u64 = 32 << 20;

/// Flushes files in a thread of its own. What it has not flushed is still for a flush at the end.
#[derive(Debug)]
pub(crate) struct EarlyFlush {
    files: SyncSender<File>,
    thread: JoinHandle<io::Result<()>>,
    since: u64,
}

impl EarlyFlush {
    /// # Errors
    /// The system starts no thread.
    pub(crate) fn begin() -> io::Result<EarlyFlush> {
        let (files, arrive) = sync_channel::<File>(1);
        let thread = std::thread::Builder::new()
            .name("flush".to_owned())
            .spawn(move || arrive.iter().try_for_each(|file| file.sync_data()))?;
        Ok(EarlyFlush {
            files,
            thread,
            since: 0,
        })
    }

    /// So many bytes more were written into `file`. Never waits.
    pub(crate) fn wrote(&mut self, file: &File, bytes: u64) {
        self.since += bytes;
        // A disk that is busy with the last one is not idle; and without another descriptor it is left for the end.
        if self.since >= STEP
            && let Ok(file) = file.try_clone()
            && self.files.try_send(file).is_ok()
        {
            self.since = 0;
        }
    }

    /// Waits for what is under way.
    ///
    /// # Errors
    /// Something could not be flushed. It is told here and may not be told again by a later flush.
    pub(crate) fn finish(self) -> io::Result<()> {
        drop(self.files);
        self.thread
            .join()
            .unwrap_or_else(|_| Err(io::Error::other("flush thread exited unexpectedly")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_flushed_is_told_at_the_end() {
        // A pipe has nothing to flush to: the call fails with EINVAL.
        let (_reads, writes) = io::pipe().expect("a pipe");
        let pipe = File::from(std::os::fd::OwnedFd::from(writes));
        let folder = tempfile::tempdir().expect("a folder");
        let good = File::create(folder.path().join("f")).expect("created");
        for (file, flushed) in [(&good, true), (&pipe, false)] {
            let mut flush = EarlyFlush::begin().expect("begins");
            flush.wrote(file, STEP - 1);
            assert_eq!(flush.since, STEP - 1);
            flush.wrote(file, 1);
            assert_eq!(flush.since, 0, "it was handed on");
            assert_eq!(flush.finish().is_ok(), flushed);
        }
    }
}

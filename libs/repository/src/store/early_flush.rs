//! Flushes written data in the background while more is being written. With only one flush at the end, the disk would
//! be idle until then.

use std::fs::File;
use std::io;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

/// The number of bytes written between two flushes. A smaller value costs more file system journal commits.
const FLUSH_INTERVAL_BYTES: u64 = 32 << 20;

/// Flushes files on a background thread. The caller must still flush them at the end.
#[derive(Debug)]
pub(crate) struct EarlyFlush {
    files: SyncSender<File>,
    thread: JoinHandle<io::Result<()>>,
    unflushed_bytes: u64,
}

impl EarlyFlush {
    /// Starts the flush thread.
    pub(crate) fn start() -> io::Result<EarlyFlush> {
        let (files, receiver) = sync_channel::<File>(1);
        let thread = std::thread::Builder::new()
            .name("flush".to_owned())
            .spawn(move || receiver.iter().try_for_each(|file| file.sync_data()))?;
        Ok(EarlyFlush {
            files,
            thread,
            unflushed_bytes: 0,
        })
    }

    /// Records that `bytes` were written to `file`, and queues a flush if one is due. Never blocks.
    pub(crate) fn record_write(&mut self, file: &File, bytes: u64) {
        self.unflushed_bytes += bytes;
        // If the queue is full, the disk is busy anyway. If the descriptor cannot be duplicated, the final flush covers
        // the data.
        if self.unflushed_bytes >= FLUSH_INTERVAL_BYTES
            && let Ok(file) = file.try_clone()
            && self.files.try_send(file).is_ok()
        {
            self.unflushed_bytes = 0;
        }
    }

    /// Waits for the queued flushes.
    ///
    /// # Errors
    /// Returns the error of a failed flush. Do not ignore it: a later flush may not report it again.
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
    fn finish_reports_flush_errors() {
        // Flushing a pipe fails with EINVAL.
        let (_reads, writes) = io::pipe().expect("create a pipe");
        let pipe = File::from(std::os::fd::OwnedFd::from(writes));
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let good = File::create(dir.path().join("f")).expect("create the file");
        for (file, flushed) in [(&good, true), (&pipe, false)] {
            let mut flush = EarlyFlush::start().expect("start the flush thread");
            flush.record_write(file, FLUSH_INTERVAL_BYTES - 1);
            assert_eq!(flush.unflushed_bytes, FLUSH_INTERVAL_BYTES - 1);
            flush.record_write(file, 1);
            assert_eq!(flush.unflushed_bytes, 0, "the flush must be queued");
            assert_eq!(flush.finish().is_ok(), flushed);
        }
    }
}

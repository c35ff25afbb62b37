//! Extracts a backup's tar archive on a dedicated thread, while the following parts of it are fetched, decompressed and
//! verified.

use crate::backup::tar::{TarParser, Visitor};
use crate::error::ArchiveError;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use tokio::sync::{mpsc, oneshot};

/// A handle to the thread. Dropping it cancels the extraction and waits for the thread, so nothing is written
/// afterward.
pub(crate) struct WriteThread<V> {
    pieces: Option<mpsc::Sender<Vec<u8>>>,
    outcome: Option<oneshot::Receiver<Result<V, ArchiveError>>>,
    canceled: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<V: Visitor + Send + 'static> WriteThread<V> {
    /// Starts a thread that parses an archive and passes its entries to `visitor`.
    pub(crate) fn spawn(mut visitor: V) -> io::Result<WriteThread<V>> {
        let (pieces, mut receiver) = mpsc::channel::<Vec<u8>>(1);
        let (outcome_sender, outcome) = oneshot::channel();
        let canceled = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&canceled);
        let thread = std::thread::Builder::new()
            .name("unpack".to_owned())
            .spawn(move || {
                let mut parser = TarParser::default();
                let mut result = Ok(());
                while let Some(piece) = receiver.blocking_recv() {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    result = parser.feed(&piece, &mut visitor);
                    if result.is_err() {
                        break;
                    }
                }
                let result = result.and_then(|()| parser.finish()).map(|()| visitor);
                // The receiver may have been dropped.
                let _ = outcome_sender.send(result);
            })?;
        Ok(WriteThread {
            pieces: Some(pieces),
            outcome: Some(outcome),
            canceled,
            thread: Some(thread),
        })
    }

    /// Queues the next bytes, waiting while the queue is full. Returns `false` if the thread has failed;
    /// [`WriteThread::finish`] then returns the error.
    pub(crate) async fn write(&self, piece: Vec<u8>) -> bool {
        match &self.pieces {
            Some(pieces) => pieces.send(piece).await.is_ok(),
            None => false,
        }
    }

    /// Ends the input, waits until everything is written, and returns the visitor.
    ///
    /// # Errors
    /// Fails if the visitor failed or the archive is incomplete.
    pub(crate) async fn finish(mut self) -> Result<V, ArchiveError> {
        self.pieces = None;
        let outcome = self.outcome.take().ok_or(ArchiveError::WriterExited)?;
        outcome.await.unwrap_or(Err(ArchiveError::WriterExited))
    }
}

impl<V> Drop for WriteThread<V> {
    fn drop(&mut self) {
        self.canceled.store(true, Ordering::Relaxed);
        self.pieces = None;
        if let Some(thread) = self.thread.take() {
            // A panic was already reported, through the closed outcome channel.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tar::Entry;
    use std::sync::mpsc as blocking;
    use std::time::Duration;

    /// Blocks at each entry until the test lets it proceed.
    struct PausingVisitor {
        begun: blocking::Sender<()>,
        proceed: blocking::Receiver<()>,
        fails: bool,
    }

    impl Visitor for PausingVisitor {
        fn begin(&mut self, _: &Entry) -> Result<(), ArchiveError> {
            self.begun.send(()).map_err(|_| ArchiveError::WriterExited)?;
            self.proceed.recv().map_err(|_| ArchiveError::WriterExited)?;
            if self.fails {
                Err(ArchiveError::io("write")(io::ErrorKind::StorageFull.into()))
            } else {
                Ok(())
            }
        }

        fn content(&mut self, _: &Entry, _: &[u8]) -> Result<(), ArchiveError> {
            Ok(())
        }

        fn end(&mut self, _: &Entry) -> Result<(), ArchiveError> {
            Ok(())
        }
    }

    /// Returns the visitor, a receiver that is notified when an entry begins, and a sender that lets the visitor
    /// proceed. With `fails`, the visitor then reports a full disk.
    fn pausing_visitor(fails: bool) -> (PausingVisitor, blocking::Receiver<()>, blocking::Sender<()>) {
        let (begun, begins) = blocking::channel();
        let (proceed_sender, proceed) = blocking::channel();
        (
            PausingVisitor {
                begun,
                proceed,
                fails,
            },
            begins,
            proceed_sender,
        )
    }

    /// Returns an archive of `count` empty files, without the end marker.
    fn files(count: usize) -> Vec<u8> {
        (0..count)
            .flat_map(|at| crate::backup::tar::tests::entry(&format!("f{at}"), b'0', b""))
            .collect()
    }

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn accepts_complete_archive_and_rejects_truncated_one() {
        for (is_complete, end) in [(true, vec![0; 1024]), (false, Vec::new())] {
            let (visitor, _begins, proceed_sender) = pausing_visitor(false);
            proceed_sender.send(()).expect("let the visitor proceed");
            let writer = WriteThread::spawn(visitor).expect("spawn the thread");
            assert!(writer.write(files(1)).await);
            assert!(writer.write(end).await);
            assert_eq!(writer.finish().await.is_ok(), is_complete);
        }
    }

    #[tokio::test]
    async fn failure_stops_input_and_is_reported() {
        let (visitor, _begins, proceed_sender) = pausing_visitor(true);
        proceed_sender.send(()).expect("let the visitor proceed");
        let writer = WriteThread::spawn(visitor).expect("spawn the thread");
        while writer.write(files(1)).await {}
        let error = writer.finish().await.err();
        assert!(
            matches!(error, Some(ArchiveError::Io { action: "write", .. })),
            "{error:?}"
        );
    }

    #[tokio::test]
    async fn drop_stops_the_thread() {
        let (visitor, begins, proceed_sender) = pausing_visitor(false);
        let writer = WriteThread::spawn(visitor).expect("spawn the thread");
        assert!(writer.write(files(1)).await);
        begins
            .recv_timeout(TIMEOUT)
            .expect("the thread should begin the first file");
        assert!(writer.write(files(1)).await, "the second file must be queued");
        let canceled = Arc::clone(&writer.canceled);
        let dropping = std::thread::spawn(move || drop(writer));
        while !canceled.load(Ordering::Relaxed) {
            std::thread::yield_now();
        }
        proceed_sender.send(()).expect("let the visitor proceed");
        dropping.join().expect("dropping the writer should not panic");
        assert!(
            begins.recv_timeout(TIMEOUT).is_err(),
            "the second file must not be written after the drop"
        );
    }
}

//! Extracts an archive on a dedicated thread, while the following parts are fetched, decompressed and verified.

use crate::tar::{Visitor, Walker};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use tokio::sync::{mpsc, oneshot};

/// A handle to the thread. Dropping it cancels the extraction and waits for the thread, so nothing is written
/// afterward.
pub(crate) struct Writing<V> {
    pieces: Option<mpsc::Sender<Vec<u8>>>,
    outcome: Option<oneshot::Receiver<Result<V, String>>>,
    broken_off: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl<V: Visitor + Send + 'static> Writing<V> {
    /// Starts a thread that parses an archive and passes its entries to `visitor`.
    pub(crate) fn begin(mut visitor: V) -> io::Result<Writing<V>> {
        let (pieces, mut arrives) = mpsc::channel::<Vec<u8>>(1);
        let (tell, outcome) = oneshot::channel();
        let broken_off = Arc::new(AtomicBool::new(false));
        let stop = Arc::clone(&broken_off);
        let thread = std::thread::Builder::new()
            .name("unpack".to_owned())
            .spawn(move || {
                let mut walker = Walker::default();
                let mut done = Ok(());
                while let Some(piece) = arrives.blocking_recv() {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    done = walker.feed(&piece, &mut visitor);
                    if done.is_err() {
                        break;
                    }
                }
                let done = done.and_then(|()| walker.finish()).map(|()| visitor);
                // The receiver may have been dropped.
                let _ = tell.send(done);
            })?;
        Ok(Writing {
            pieces: Some(pieces),
            outcome: Some(outcome),
            broken_off,
            thread: Some(thread),
        })
    }

    /// Queues the next bytes, waiting while the queue is full. Returns `false` if the thread has failed;
    /// [`Writing::finish`] then returns the error.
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
    pub(crate) async fn finish(mut self) -> Result<V, String> {
        self.pieces = None;
        let outcome = self
            .outcome
            .take()
            .ok_or("result of writer thread was already read")?;
        outcome
            .await
            .unwrap_or_else(|_| Err("writer thread exited unexpectedly".to_owned()))
    }
}

impl<V> Drop for Writing<V> {
    fn drop(&mut self) {
        self.broken_off.store(true, Ordering::Relaxed);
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
    use crate::tar::Entry;
    use std::sync::mpsc as blocking;
    use std::time::Duration;

    /// Blocks at each entry until the test lets it proceed.
    struct Slow {
        begun: blocking::Sender<()>,
        may: blocking::Receiver<()>,
        fails: bool,
    }

    impl Visitor for Slow {
        fn begin(&mut self, _: &Entry) -> Result<(), String> {
            self.begun.send(()).map_err(|error| error.to_string())?;
            self.may.recv().map_err(|error| error.to_string())?;
            if self.fails {
                Err("the disk is full".to_owned())
            } else {
                Ok(())
            }
        }

        fn content(&mut self, _: &Entry, _: &[u8]) -> Result<(), String> {
            Ok(())
        }

        fn end(&mut self, _: &Entry) -> Result<(), String> {
            Ok(())
        }
    }

    fn slow(fails: bool) -> (Slow, blocking::Receiver<()>, blocking::Sender<()>) {
        let (begun, begins) = blocking::channel();
        let (go_on, may) = blocking::channel();
        (Slow { begun, may, fails }, begins, go_on)
    }

    /// Returns an archive of `count` empty files, without the end marker.
    fn files(count: usize) -> Vec<u8> {
        (0..count)
            .flat_map(|at| crate::tar::tests::entry(&format!("f{at}"), b'0', b""))
            .collect()
    }

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn an_archive_is_written_to_its_end_and_one_that_is_cut_off_is_told() {
        for (whole, end) in [(true, vec![0; 1024]), (false, Vec::new())] {
            let (visitor, _begins, go_on) = slow(false);
            go_on.send(()).expect("it waits");
            let writing = Writing::begin(visitor).expect("begins");
            assert!(writing.write(files(1)).await);
            assert!(writing.write(end).await);
            assert_eq!(writing.finish().await.is_ok(), whole);
        }
    }

    #[tokio::test]
    async fn what_fails_takes_no_more_and_says_why() {
        let (visitor, _begins, go_on) = slow(true);
        go_on.send(()).expect("it waits");
        let writing = Writing::begin(visitor).expect("begins");
        while writing.write(files(1)).await {}
        assert_eq!(writing.finish().await.err().as_deref(), Some("the disk is full"));
    }

    #[tokio::test]
    async fn when_it_is_dropped_it_has_stopped() {
        let (visitor, begins, go_on) = slow(false);
        let writing = Writing::begin(visitor).expect("begins");
        assert!(writing.write(files(1)).await);
        begins.recv_timeout(LONG).expect("the first is being written");
        assert!(writing.write(files(1)).await, "the second waits");
        let broken_off = Arc::clone(&writing.broken_off);
        let dropping = std::thread::spawn(move || drop(writing));
        while !broken_off.load(Ordering::Relaxed) {
            std::thread::yield_now();
        }
        go_on.send(()).expect("it waits");
        dropping.join().expect("dropped");
        assert!(begins.recv_timeout(LONG).is_err(), "the second was never begun");
    }
}

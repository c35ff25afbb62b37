//! The guard's log, and its record of a kill. Writing to either never blocks the guard.

use agent_core::ids::Epoch;
use std::path::PathBuf;
use std::sync::mpsc::{SyncSender, sync_channel};
use tracing::Level;

/// Writes the log on a separate thread, because the log's reader may be as stuck as the agent.
pub(super) struct Log {
    entries: Option<SyncSender<Entry>>,
}

enum Entry {
    Line(Level, String),
    Killed(Epoch),
}

impl Log {
    pub(super) fn start(kill_record: PathBuf) -> Log {
        let (entries, receiver) = sync_channel(64);
        let writer = std::thread::Builder::new().name("log".to_owned()).spawn(move || {
            for entry in receiver {
                match entry {
                    Entry::Line(Level::INFO, line) => tracing::info!("{line}"),
                    Entry::Line(_, line) => tracing::warn!("{line}"),
                    // Without the record, the history only lacks the cause.
                    Entry::Killed(epoch) => drop(std::fs::write(&kill_record, epoch.0.to_string())),
                }
            }
        });
        Log {
            entries: writer.ok().map(|_| entries),
        }
    }

    pub(super) fn write(&self, level: Level, line: String) {
        self.send(Entry::Line(level, line));
    }

    /// Records in a file that the guard has killed the server of `epoch`, for the cluster's history.
    pub(super) fn record_kill(&self, epoch: Epoch) {
        self.send(Entry::Killed(epoch));
    }

    /// Queues an entry, or drops it if the queue is full.
    fn send(&self, entry: Entry) {
        if let Some(entries) = &self.entries {
            let _ = entries.try_send(entry);
        }
    }
}

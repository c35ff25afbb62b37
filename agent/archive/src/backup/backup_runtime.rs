//! The threads of one base backup. They read, compress, sign and upload at low priority, and serve nothing else.

use crate::ArchiveRuntime;
use crate::backup::error::BackupError;
use std::num::NonZeroUsize;
use tokio::runtime::{Builder, Handle};

const MIN_DEFAULT_WORKERS: NonZeroUsize = NonZeroUsize::MIN.saturating_add(1);

/// Returns the default of `archive.workers` for the cores that this process may use.
#[must_use]
pub fn default_workers() -> NonZeroUsize {
    std::thread::available_parallelism().map_or(MIN_DEFAULT_WORKERS, workers_for)
}

fn workers_for(cores: NonZeroUsize) -> NonZeroUsize {
    NonZeroUsize::new(cores.get() / 4).map_or(MIN_DEFAULT_WORKERS, |quarter| quarter.max(MIN_DEFAULT_WORKERS))
}

/// Dropping it cancels everything that runs on it.
pub(super) struct BackupRuntime {
    pub workers: NonZeroUsize,
    handle: Handle,
    _runtime: ArchiveRuntime,
}

impl BackupRuntime {
    pub(super) fn start(workers: Option<NonZeroUsize>) -> Result<BackupRuntime, BackupError> {
        let workers = workers.unwrap_or_else(default_workers);
        // The workers are blocking threads. These asynchronous ones hash and encrypt the requests to a bucket.
        let runtime = Builder::new_multi_thread()
            .worker_threads(workers.get())
            .thread_name("backup")
            .on_thread_start(agent_ports::hardening::lower_thread_priority)
            .enable_all()
            .build()
            .map_err(BackupError::Threads)?;
        Ok(BackupRuntime {
            workers,
            handle: runtime.handle().clone(),
            _runtime: ArchiveRuntime(Some(runtime)),
        })
    }

    /// Starts `work` on these threads.
    pub(super) fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        self.handle.spawn(work)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_a_quarter_of_the_cores_and_at_least_two() {
        let workers =
            [1, 2, 8, 12, 32].map(|cores| workers_for(NonZeroUsize::new(cores).expect("not zero")).get());
        assert_eq!(workers, [2, 2, 2, 3, 8]);
    }
}

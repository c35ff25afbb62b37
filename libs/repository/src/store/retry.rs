//! The retry policy of all calls to a bucket. A directory's errors, such as those of a failing disk, are not temporary.

use super::Store;
use crate::error::Error;
use crate::repository::Repository;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// How long a call is repeated by default. S3 can throttle for a minute when the request rate rises suddenly.
pub(crate) const RETRY_TIME: Duration = Duration::from_secs(120);
/// The same for callers that must report an outage soon, or can use another repository.
pub(crate) const BRIEF_RETRY_TIME: Duration = Duration::from_secs(3);

const FIRST_DELAY: Duration = Duration::from_millis(250);
const LONGEST_DELAY: Duration = Duration::from_secs(5);

impl Repository {
    /// Returns a handle that repeats a call for `time` while the bucket is unavailable.
    #[must_use]
    pub fn with_retry_time(&self, time: Duration) -> Repository {
        let mut handle = self.clone();
        handle.store = self.store.with_retry_time(time);
        handle
    }

    /// Returns a handle that soon reports an outage.
    #[must_use]
    pub fn with_brief_retries(&self) -> Repository {
        self.with_retry_time(BRIEF_RETRY_TIME)
    }

    /// Returns a handle that outlasts throttling, as a newly opened one does.
    #[must_use]
    pub fn with_default_retries(&self) -> Repository {
        self.with_retry_time(RETRY_TIME)
    }

    /// Returns how long an upload may take without being slow.
    #[must_use]
    pub fn upload_time(&self) -> Duration {
        match self.store.is_remote() {
            true => super::CALL_TIMEOUT,
            false => BRIEF_RETRY_TIME,
        }
    }
}

/// The failed attempts of one call since it last made progress.
#[derive(Default)]
pub(super) struct Attempts {
    failing_since: Option<Instant>,
    delay: Duration,
    /// The hash of the credentials of the last attempt that followed a rejection.
    credentials: Option<blake3::Hash>,
}

impl Attempts {
    /// Waits for the next attempt, or returns `error` if there is none.
    pub(super) async fn wait(&mut self, store: &Store, error: Error) -> Result<(), Error> {
        if !store.remote {
            return Err(error);
        }
        let limit = match failure_of(&error) {
            // The credentials may have been rotated since the attempt began.
            Failure::Permanent if self.switch_to_new_credentials(store) => return Ok(()),
            Failure::Permanent => return Err(error),
            // An endpoint that has never responded is more likely to be wrong than to be unavailable.
            Failure::NoResponse if !store.has_responded.load(Ordering::Relaxed) => return Err(error),
            Failure::NoResponse | Failure::Busy => store.retry_time,
            Failure::ConcurrentWrite => BRIEF_RETRY_TIME,
        };
        let is_first = self.failing_since.is_none();
        if self.failing_since.get_or_insert_with(Instant::now).elapsed() >= limit {
            return Err(error);
        }
        if is_first {
            tracing::warn!(%error, "the repository is unavailable; retrying");
        }
        self.delay = (2 * self.delay).clamp(FIRST_DELAY, LONGEST_DELAY);
        tokio::time::sleep(self.delay).await;
        Ok(())
    }

    /// Reloads the store's credentials. Returns whether they differ from those of the previous reload for this call, so
    /// that another attempt is worthwhile.
    fn switch_to_new_credentials(&mut self, store: &Store) -> bool {
        let current = store.clients.reload_credentials();
        let is_new = self.credentials != current;
        self.credentials = current;
        is_new
    }
}

impl Store {
    pub(crate) fn with_retry_time(&self, retry_time: Duration) -> Store {
        Store {
            retry_time,
            ..self.clone()
        }
    }

    /// Repeats `attempt` while it fails for a reason that can pass.
    pub(super) async fn retry<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        let mut attempts = Attempts::default();
        loop {
            match attempt().await {
                Ok(result) => {
                    self.has_responded.store(true, Ordering::Relaxed);
                    return Ok(result);
                }
                Err(error) => attempts.wait(self, error).await?,
            }
        }
    }

    /// Returns whether `error` says nothing about the object that was accessed.
    pub(crate) fn is_unavailable(&self, error: &Error) -> bool {
        match error {
            Error::Timeout { .. } | Error::Unresponsive { .. } | Error::WrongRepository { .. } => true,
            _ => self.remote && failure_of(error) != Failure::Permanent,
        }
    }
}

/// The cause of a failed call, which determines whether and how long it is repeated.
#[derive(Debug, PartialEq, Eq)]
enum Failure {
    /// The store throttles, or has an internal error.
    Busy,
    NoResponse,
    /// S3 rejects the creation of an object that another request is writing.
    ConcurrentWrite,
    Permanent,
}

fn failure_of(error: &Error) -> Failure {
    let source = match error {
        Error::Timeout { .. } => return Failure::NoResponse,
        Error::Store { source, .. } if !error.is_in_cold_storage() => source.as_ref(),
        _ => return Failure::Permanent,
    };
    match source {
        object_store::Error::Generic { .. } => match http_status(source) {
            // Not implemented, and out of space.
            Some(501 | 507) => Failure::Permanent,
            Some(408 | 429 | 500..) => Failure::Busy,
            Some(_) if is_temporary(source) => Failure::Busy,
            Some(_) => Failure::Permanent,
            None => Failure::NoResponse,
        },
        object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. } => {
            Failure::ConcurrentWrite
        }
        _ if is_temporary(source) => Failure::Busy,
        _ => Failure::Permanent,
    }
}

pub(crate) fn is_internal_error(error: &Error) -> bool {
    matches!(error, Error::Store { source, .. } if http_status(source) == Some(500))
}

/// Recognizes the errors that S3 reports with status 400 or 403, although another request can succeed.
fn is_temporary(error: &object_store::Error) -> bool {
    let text = error.to_string();
    [
        "RequestTimeout",
        "IncompleteBody",
        "ExpiredToken",
        "RequestTimeTooSkewed",
    ]
    .iter()
    .any(|code| text.contains(&format!("<Code>{code}</Code>")))
}

/// Returns the status of the response behind `error`. The crate exposes it only in the message: its own, or that of a
/// request within an Azure batch.
pub(super) fn http_status(error: &object_store::Error) -> Option<u16> {
    let text = error.to_string();
    let (_, rest) = ["status code: ", "(code: "]
        .iter()
        .find_map(|label| text.split_once(label))?;
    rest.get(..3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_client_errors_are_temporary() {
        for (code, expected) in [
            ("RequestTimeout", Failure::Busy),
            ("InvalidArgument", Failure::Permanent),
        ] {
            let source = format!("status code: 400 Bad Request: <Error><Code>{code}</Code></Error>").into();
            let error = Error::Store {
                repository: String::new(),
                action: "create",
                key: String::new(),
                source: Box::new(object_store::Error::Generic { store: "S3", source }),
            };
            assert_eq!(failure_of(&error), expected, "{code}");
        }
    }
}

//! Handles Ctrl-C and `SIGTERM`.

use anyhow::{Error, anyhow};
use tokio::signal::unix::{SignalKind, signal};

/// Returns an error when this process receives Ctrl-C or `SIGTERM`. Race it against the main future, which is then
/// dropped and cleans up as after a failure.
pub async fn interrupted() -> Error {
    let term = async {
        match signal(SignalKind::terminate()) {
            Ok(mut signal) => signal.recv().await,
            // Without the handler, `SIGTERM` terminates the process and the kernel kills its children.
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => anyhow!("interrupted"),
        _ = term => anyhow!("told to end"),
    }
}

//! Loads the TLS credentials with which agents and `pgctl` authenticate each other, and reloads them when their files
//! change. They are either derived from the shared cluster secret, or issued by the operator's own CA (`pki`).

use agent_config::Security;
use anyhow::Context;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use trust::{Credentials, Principal, Trust, TrustError};

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// Loads the credentials that `[security]` configures.
///
/// # Errors
///
/// Fails if the secret or certificate files are unreadable or invalid.
pub fn trust(security: &Security) -> anyhow::Result<Trust> {
    let file = security.secret_file.as_deref();
    let credentials = match (file, &security.pki) {
        (Some(file), _) => Some(Credentials::open(file, Principal::Agent).context("security.secret_file")?),
        (None, Some(files)) => Some(Credentials::from_pki(files.clone()).context("security.certificate")?),
        (None, None) => None,
    };
    let credentials = credentials.map(Arc::new);
    Ok(Trust {
        credentials,
        plaintext: security.plaintext,
    })
}

/// A callback that reloads changed files and returns whether any had changed.
pub type Refresh = Arc<dyn Fn() -> Result<bool, TrustError> + Send + Sync>;

/// Polls for changed files until shutdown, so that secrets and certificates can be replaced without a restart.
pub async fn reload_periodically(refresh: Refresh, mut stop: watch::Receiver<bool>) {
    let mut last_error = String::new();
    loop {
        // A hung disk must not block a runtime worker.
        let task_refresh = Arc::clone(&refresh);
        let refreshed = tokio::task::spawn_blocking(move || task_refresh()).await;
        match refreshed.unwrap_or(Ok(false)) {
            Ok(false) => {}
            Ok(true) => {
                last_error.clear();
                tracing::info!("reloaded the node's credentials");
            }
            Err(error) => {
                let error = error.to_string();
                if error != last_error {
                    tracing::error!(
                        error,
                        "could not reload the node's credentials; the previous ones remain in use; \
                         correct the file before restarting the agent"
                    );
                    last_error = error;
                }
            }
        }
        tokio::select! {
            () = tokio::time::sleep(RELOAD_INTERVAL) => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

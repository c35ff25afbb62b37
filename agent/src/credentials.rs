//! What the node's file says of the cluster's secret, and what the secret's file says from then on.

use crate::config::Security;
use anyhow::Context;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use trust::{Credentials, Trust, TrustError, Who};

/// How often the secret's file is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Whom this agent trusts.
///
/// # Errors
/// The secret's file cannot be read, or holds none.
pub fn trust(security: &Security) -> anyhow::Result<Trust> {
    let file = security.secret_file.as_deref();
    let credentials = match (file, &security.pki) {
        (Some(file), _) => Some(Credentials::open(file, Who::Agent).context("security.secret_file")?),
        (None, Some(files)) => Some(Credentials::of_pki(files.clone()).context("security.certificate")?),
        (None, None) => None,
    };
    let credentials = credentials.map(Arc::new);
    Ok(Trust {
        credentials,
        plaintext: security.plaintext,
    })
}

/// What takes a changed file over, and says whether there was one.
pub type Refresh = Arc<dyn Fn() -> Result<bool, TrustError> + Send + Sync>;

/// Takes changed files over, so that secrets and certificates are replaced without a restart.
pub async fn keep_in_step(refresh: Refresh, mut stop: watch::Receiver<bool>) {
    let mut wrong = String::new();
    loop {
        // The disk may hang, and must not hold a thread that others need.
        let own = Arc::clone(&refresh);
        let looked = tokio::task::spawn_blocking(move || own()).await;
        match looked.unwrap_or(Ok(false)) {
            Ok(false) => {}
            Ok(true) => {
                wrong.clear();
                tracing::info!("reloaded the node's credentials");
            }
            Err(error) => {
                let error = error.to_string();
                if error != wrong {
                    tracing::error!(
                        error,
                        "could not reload the node's credentials; the previous ones remain in use; \
                         correct the file before restarting the agent"
                    );
                    wrong = error;
                }
            }
        }
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
    }
}

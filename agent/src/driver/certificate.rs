//! Reissues the local PostgreSQL server's TLS certificate when the *cluster secret* changes. That is the shared key
//! from which the cluster's certificate authority (CA) is derived. The certificate is also issued at each agent start.

use super::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use trust::Credentials;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until shutdown. `names` are the host names and addresses for the certificate.
pub async fn renew_on_change(
    node: Arc<Node>,
    credentials: Arc<Credentials>,
    names: Vec<String>,
    mut stop: watch::Receiver<bool>,
) {
    let Some(server) = &node.server else { return };
    let mut installed_cas = credentials.server_ca_pem();
    // Whether a new certificate has been issued, but the server has not loaded it yet.
    let mut pending = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        let current_cas = credentials.server_ca_pem();
        if current_cas != installed_cas {
            let renew = || {
                anyhow::Ok(
                    server
                        .instance
                        .certificate_files()
                        .set_certificate(credentials.server_certificate(&names)?)?,
                )
            };
            match renew() {
                Ok(()) => (installed_cas, pending) = (current_cas, true),
                Err(error) => tracing::error!(
                    error = error.to_string(),
                    "could not renew the server certificate; the current certificate remains in use"
                ),
            }
        }
        if pending {
            // Actions also write the server's configuration, so take the operation lock.
            let _operation_guard = server.operation_lock.lock().await;
            match server.instance.reloader().reapply().await {
                Ok(()) => {
                    pending = false;
                    tracing::info!("installed a new server certificate");
                }
                Err(error) => tracing::debug!(%error, "could not apply the new server certificate; retrying"),
            }
        }
    }
}

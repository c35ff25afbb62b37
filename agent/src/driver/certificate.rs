//! Reissues the local server's certificate when the cluster secret changes. It is also issued at each agent start.

use super::node::Node;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use trust::Credentials;

const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Runs until shutdown. `names` are the host names and addresses for the certificate.
pub async fn keep_in_step(
    node: Arc<Node>,
    credentials: Arc<Credentials>,
    names: Vec<String>,
    mut stop: watch::Receiver<bool>,
) {
    let Some(server) = &node.server else { return };
    let mut known = credentials.authorities_of_servers();
    let mut pending = false;
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        let now = credentials.authorities_of_servers();
        if now != known {
            let issued = credentials
                .server_certificate(&names)
                .map_err(|error| error.to_string());
            let set = issued.and_then(|own| {
                let set = server.instance.set_certificate(own);
                set.map_err(|error| error.to_string())
            });
            match set {
                Ok(()) => (known, pending) = (now, true),
                Err(error) => tracing::error!(
                    error,
                    "could not renew the server certificate; the current certificate remains in use"
                ),
            }
        }
        if pending {
            // Actions also write the server's configuration, so take the operation lock.
            let _hands = server.hands.lock().await;
            match server.instance.take_up_credentials().await {
                Ok(()) => {
                    pending = false;
                    tracing::info!("installed a new server certificate");
                }
                Err(error) => tracing::debug!(%error, "could not apply the new server certificate; retrying"),
            }
        }
    }
}

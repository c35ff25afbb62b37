//! Opens connections to other agents.

use crate::resolver::AddressCache;
use std::io;
use tokio::net::TcpStream;

/// Connects to other agents, with authentication. Resolves host names through the `AddressCache`, and uses the first
/// address that answers.
pub type Connector = trust::Connector<AddressCache>;

impl trust::Dial for AddressCache {
    async fn dial(&self, name: &str) -> io::Result<TcpStream> {
        let addresses = self.resolve_for_connect(name).await;
        if addresses.is_empty() {
            let why = format!(
                "could not resolve host name \"{name}\"; check its DNS record and the member's address"
            );
            return Err(io::Error::new(io::ErrorKind::NotFound, why));
        }
        let attempts = addresses
            .into_iter()
            .map(|address| Box::pin(TcpStream::connect(address)));
        let (stream, _) = futures::future::select_ok(attempts).await?;
        Ok(stream)
    }
}

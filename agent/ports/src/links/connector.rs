//! Opens connections to other agents.

use crate::names::Names;
use std::io;
use tokio::net::TcpStream;

/// Connects to other agents through the [`Names`] cache, using the first address that answers.
pub type Connector = trust::Connector<Names>;

impl trust::Dial for Names {
    async fn dial(&self, name: &str) -> io::Result<TcpStream> {
        let addresses = self.for_a_connection(name).await;
        if addresses.is_empty() {
            let why = format!(
                "could not resolve host name \"{name}\"; check its DNS record and the member's address"
            );
            return Err(io::Error::new(io::ErrorKind::NotFound, why));
        }
        let tried = addresses
            .into_iter()
            .map(|address| Box::pin(TcpStream::connect(address)));
        let (stream, _) = futures::future::select_ok(tried).await?;
        Ok(stream)
    }
}

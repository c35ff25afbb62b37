//! Locates this node's server.

use crate::Archive;
use pg_client::Target;

/// The database for queries about the whole server.
pub(crate) const MAINTENANCE_DATABASE: &str = "postgres";

/// Returns the superuser's login. The archive's socket is next to the server's, with the port as its extension.
pub(crate) fn target(archive: &Archive) -> Option<Target> {
    let socket = &archive.config.socket;
    let port = socket.extension()?.to_str()?.parse().ok()?;
    Some(Target::socket(socket.parent()?, port, archive.source.superuser()))
}

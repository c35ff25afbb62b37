//! Outgoing and incoming agent connections: address resolution and peer authentication.

mod connector;
mod listener;

pub use connector::Connector;
pub use listener::{AuthenticatedStream, ClientIdentity, accept_authenticated};

//! Connections to agents and from them: where they lead, and who is at their other end.

mod connector;
mod listener;

pub use connector::Connector;
pub use listener::{Guest, Visitor, let_in};

//! Parses connection strings and applies defaults as libpq does in PostgreSQL 18 (see "Connection Strings" in its
//! manual).
//!
//! Invariant: a string yields the same options as in libpq, and is rejected if libpq rejects it. `tests/libpq.rs`
//! compares the two.

mod choices;
mod defaults;
mod error;
mod hosts;
mod keywords;
mod options;
mod password;
mod service;
mod uri;
mod words;

pub use choices::{check, value};
pub use defaults::{Environment, InForce, Origin, in_force};
pub use error::ConninfoError;
pub use hosts::{Host, Place, hosts};
pub use keywords::{Keyword, keyword};
pub use options::Options;
pub use password::password;

//! Parses connection strings and applies defaults as libpq does in PostgreSQL 18 (see "Connection Strings" in its
//! manual).
//!
//! Invariant: a string yields the same options as in libpq, and is rejected if libpq rejects it. `tests/libpq.rs`
//! compares the two.

mod defaults;
mod environment;
mod error;
mod hosts;
mod key_value;
mod keywords;
mod options;
mod parse;
mod password;
mod service;
mod uri;
mod validate;

pub use defaults::{EffectiveOption, Origin, effective_options};
pub use environment::Environment;
pub use error::ConninfoError;
pub use hosts::{Host, HostLocation, hosts};
pub use keywords::{Keyword, keyword};
pub use options::Options;
pub use password::password;
pub use validate::{check, value};

//! Connection strings, read as libpq reads them: the strings of its manual's chapter on connecting (34.1), and where it takes
//! from what they leave out. As of PostgreSQL 18.
//!
//! *Invariant:* a string gives here what it gives there, or is refused where it is refused there: `tests/libpq.rs` asks both.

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

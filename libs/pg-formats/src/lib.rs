//! PostgreSQL's types and file formats, such as LSNs, timeline histories, the control file and pages. Does no I/O.
#![forbid(unsafe_code)]

pub mod backup_exclusions;
mod conf_integer;
mod conf_line;
mod control_file;
pub mod layout;
pub mod lock_file;
mod lsn;
mod managed_settings;
pub mod page;
mod position;
pub mod relation_file;
mod role_repair;
mod server_exit;
mod server_log;
pub mod tar_header;
mod timeline;
mod wal_end;

/// The supported major versions.
pub const SUPPORTED_VERSIONS: std::ops::RangeInclusive<u32> = 13..=19;

pub use conf_integer::parse_integer;
pub use conf_line::parse_setting;
pub use control_file::{ControlFile, ControlState};
pub use lsn::{Lsn, ParseLsnError};
pub use managed_settings::overrides_setting;
pub use position::Position;
pub use role_repair::{RoleFault, RoleState};
pub use server_exit::{ExitEvidence, PostmasterExit};
pub use server_log::relevant_lines;
pub use timeline::{TimelineHistory, TimelineId, TimelineSwitch};
pub use wal_end::{WalEnd, WalScan};

use serde::{Deserialize, Serialize};
use std::fmt;

/// Returns whether a server can have logical slots without a restart. From PostgreSQL 19 on, the first slot raises
/// `effective_wal_level` from `replica` to `logical`.
#[must_use]
pub fn allows_logical_slots(major: u32, wal_level: &str) -> bool {
    wal_level == "logical" || (major >= 19 && wal_level == "replica")
}

/// The system identifier that `initdb` assigns to a database cluster. Data directories with different identifiers are
/// unrelated. Always serialized as a string, because JSON readers lose digits of numbers this large.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct SystemId(pub u64);

impl fmt::Display for SystemId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl From<SystemId> for String {
    fn from(id: SystemId) -> String {
        id.0.to_string()
    }
}

impl TryFrom<String> for SystemId {
    type Error = std::num::ParseIntError;
    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(SystemId)
    }
}

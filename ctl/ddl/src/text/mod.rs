//! Decodes script files and splits them into statements with line numbers.

mod decode;
mod lines;
mod liquibase;
mod migration_tools;
mod migrations;
mod split;
mod up_section;

pub use decode::{BYTES_MAX, Unreadable, decode};
pub use lines::lines;
pub(crate) use lines::{NEWLINE, line_breaks, line_ending};
pub use liquibase::{UnsupportedChangeset, check_changesets};
pub(crate) use migration_tools::has_no_transaction_marker;
pub use migration_tools::{MigrationTool, TransactionMode, detect_tool};
pub use migrations::{is_down_migration, order, sqitch_order, strip_down_sections};
pub use split::{Comment, Segment, SegmentKind, split};
pub(crate) use up_section::blank;
pub use up_section::{UpSection, Wrapping};

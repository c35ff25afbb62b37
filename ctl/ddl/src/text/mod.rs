//! Decodes script files and splits them into statements with line numbers.

mod decode;
mod lines;
mod migrations;
mod migration_tools;
mod split;

pub use decode::{BYTES_MAX, Unreadable, decode};
pub use lines::lines;
pub(crate) use lines::{NEWLINE, line_breaks, line_ending};
pub use migrations::{strip_down_sections, order, sqitch_order, is_down_migration};
pub use migration_tools::{TransactionMode, MigrationTool, detect_tool};
pub use split::{Comment, Segment, SegmentKind, split};

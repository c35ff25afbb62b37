//! Decodes script files and splits them into statements with line numbers.

mod decode;
mod lines;
mod migrations;
mod runners;
mod split;

pub use decode::{BYTES_MAX, Unreadable, decode};
pub use lines::lines;
pub(crate) use lines::{NEWLINE, line_breaks, line_ending};
pub use migrations::{forward, order, sqitch_order, takes_back};
pub use runners::{Holds, Runner, runner};
pub use split::{Comment, Piece, PieceKind, split};

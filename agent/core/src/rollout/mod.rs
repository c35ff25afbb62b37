//! Pure decisions for schema change rollouts: the executor's next action, lock timeouts and retries, and backfill
//! throttling.

mod course;
mod pace;
mod patience;

pub use course::{Move, next_move};
pub use pace::{BATCH_FIRST, BATCH_SMALLEST, Pressure, next_batch, too_much};
pub use patience::{Trouble, conflicting, lock_timeout_ms, pause_ms, strength, trouble};

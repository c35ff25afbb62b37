//! Pure decisions for schema change rollouts: the executor's next action, lock timeouts and retries, and backfill
//! throttling.

mod next_step;
mod throttle;
mod lock_retry;

pub use next_step::{RolloutAction, next_move};
pub use throttle::{INITIAL_BATCH_ROWS, MIN_BATCH_ROWS, ServerLoad, next_batch_size, throttle_reason};
pub use lock_retry::{SqlErrorClass, conflicting_modes, lock_timeout_ms, retry_delay_ms, lock_strength, classify_sqlstate};

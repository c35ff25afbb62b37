//! Pure decisions for rollouts (schema changes in resumable steps): the next action, lock timeouts and retries, and the
//! throttling of batched updates.

mod lock_retry;
mod next_step;
mod throttle;

pub use lock_retry::{
    SqlErrorClass, classify_sqlstate, conflicting_modes, lock_strength, lock_timeout_ms, retry_delay_ms,
};
pub use next_step::{RolloutAction, next_move};
pub use throttle::{
    BatchTimeouts, INITIAL_BATCH_ROWS, ServerLoad, needs_vacuum, next_batch_size, throttle_reason,
};

/// Begins a step's setting whose value becomes the default of its session, to which `RESET` returns.
pub const DEFAULT_SEARCH_PATH: &str = "/* default */ SET search_path = ";
/// Begins a setting of the first step that lists the advisory locks of a migration tool, as a string with commas.
pub const TOOL_LOCKS: &str = "SET pgctl.tool_locks = ";

//! Lock timeouts and retries for rollouts, which are schema changes in resumable steps. Timeouts are short because
//! other sessions queue behind a waiting lock request.

/// How a server error affects a rollout step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SqlErrorClass {
    /// The locks could not be acquired in time. The step can be retried.
    LockUnavailable,
    /// The session was lost or the server is shutting down, so the statement's outcome is unknown.
    ConnectionLost,
    /// The server rejected the statement, and a retry would not help.
    Permanent,
}

/// Classifies an error by its SQLSTATE. `None` means that the connection broke.
#[must_use]
pub fn classify_sqlstate(sqlstate: Option<&str>) -> SqlErrorClass {
    match sqlstate {
        // lock_not_available, deadlock_detected, serialization_failure
        Some("55P03" | "40P01" | "40001") => SqlErrorClass::LockUnavailable,
        // admin_shutdown, crash_shutdown, cannot_connect_now, idle session timeouts, too many connections
        None | Some("57P01" | "57P02" | "57P03" | "57P05" | "25P03" | "25P04" | "53300") => {
            SqlErrorClass::ConnectionLost
        }
        // read_only_sql_transaction: the server is being demoted, or has not been promoted yet.
        Some("25006") => SqlErrorClass::ConnectionLost,
        Some(code) if code.starts_with("08") => SqlErrorClass::ConnectionLost,
        Some(_) => SqlErrorClass::Permanent,
    }
}

/// Returns the `lock_timeout` for an attempt (counted from 0), in milliseconds. It is always below the default
/// `deadlock_timeout`.
#[must_use]
pub fn lock_timeout_ms(attempt: u32) -> u64 {
    match attempt {
        0 => 100,
        1 => 200,
        2 => 400,
        _ => 800,
    }
}

/// Returns the delay after an attempt, in milliseconds. `jitter` is a random number from 0 to 999. Full jitter keeps
/// two sessions that wait for the same lock from colliding again.
#[must_use]
pub fn retry_delay_ms(attempt: u32, jitter: u32) -> u64 {
    let max_ms = 100_u64
        .saturating_mul(1 << attempt.min(10))
        .min(MAX_RETRY_DELAY_MS);
    (max_ms * u64::from(jitter.min(999)) / 1000).max(10)
}

const MAX_RETRY_DELAY_MS: u64 = 10_000;

/// PostgreSQL's table lock modes, weakest first.
const MODES: [&str; 8] = [
    "AccessShareLock",
    "RowShareLock",
    "RowExclusiveLock",
    "ShareUpdateExclusiveLock",
    "ShareLock",
    "ShareRowExclusiveLock",
    "ExclusiveLock",
    "AccessExclusiveLock",
];

/// Ranks a lock mode, with higher numbers for stronger modes. Returns 0 for an unknown mode.
#[must_use]
pub fn lock_strength(mode: &str) -> usize {
    MODES
        .iter()
        .position(|known| *known == mode)
        .map_or(0, |at| at + 1)
}

/// Returns the lock modes that conflict with `mode` in PostgreSQL, or all modes if `mode` is unknown.
#[must_use]
pub fn conflicting_modes(mode: &str) -> &'static [&'static str] {
    match mode {
        "AccessShareLock" => &MODES[7..],
        "RowShareLock" => &MODES[6..],
        "RowExclusiveLock" => &MODES[4..],
        "ShareUpdateExclusiveLock" => &MODES[3..],
        "ShareLock" => &[
            "RowExclusiveLock",
            "ShareUpdateExclusiveLock",
            "ShareRowExclusiveLock",
            "ExclusiveLock",
            "AccessExclusiveLock",
        ],
        "ShareRowExclusiveLock" => &MODES[2..],
        "ExclusiveLock" => &MODES[1..],
        _ => &MODES,
    }
}

//! Lock timeouts and retries. Timeouts are short because other sessions queue behind a waiting lock request.

/// How a server error affects a rollout step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trouble {
    /// The locks could not be acquired in time. The step can be retried.
    Locked,
    /// The session was lost or the server is shutting down, so the statement's outcome is unknown.
    Lost,
    /// The server rejected the statement, and a retry would not help.
    Refused,
}

/// Classifies an error by its SQLSTATE. `None` means that the connection broke.
#[must_use]
pub fn trouble(sqlstate: Option<&str>) -> Trouble {
    match sqlstate {
        // lock_not_available, deadlock_detected, serialization_failure
        Some("55P03" | "40P01" | "40001") => Trouble::Locked,
        // admin_shutdown, crash_shutdown, cannot_connect_now, idle session timeouts, too many connections
        None | Some("57P01" | "57P02" | "57P03" | "57P05" | "25P03" | "25P04" | "53300") => Trouble::Lost,
        // read_only_sql_transaction: the server is being demoted, or has not been promoted yet.
        Some("25006") => Trouble::Lost,
        Some(code) if code.starts_with("08") => Trouble::Lost,
        Some(_) => Trouble::Refused,
    }
}

/// Returns the `lock_timeout` for an attempt (counted from 0), in milliseconds. It is always below the default
/// `deadlock_timeout`.
#[must_use]
pub fn lock_timeout_ms(try_number: u32) -> u64 {
    match try_number {
        0 => 100,
        1 => 200,
        2 => 400,
        _ => 800,
    }
}

/// Returns the delay after an attempt, in milliseconds. `roll` is a random number from 0 to 999. Full jitter keeps two
/// sessions that wait for the same lock from colliding again.
#[must_use]
pub fn pause_ms(try_number: u32, roll: u32) -> u64 {
    let most = 100_u64
        .saturating_mul(1 << try_number.min(10))
        .min(PAUSE_LONGEST_MS);
    (most * u64::from(roll.min(999)) / 1000).max(10)
}

const PAUSE_LONGEST_MS: u64 = 10_000;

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
pub fn strength(mode: &str) -> usize {
    MODES
        .iter()
        .position(|known| *known == mode)
        .map_or(0, |at| at + 1)
}

/// Returns the lock modes that conflict with `mode` in PostgreSQL, or all modes if `mode` is unknown.
#[must_use]
pub fn conflicting(mode: &str) -> &'static [&'static str] {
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

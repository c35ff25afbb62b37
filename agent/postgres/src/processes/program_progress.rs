//! Detects stalled client programs such as `pg_dump` and `psql`. Their run time grows with the schema, so a fixed
//! timeout does not suit them.

use std::time::{Duration, Instant};

/// Returns how often the process has blocked so far (its voluntary context switches). A client blocks once for each
/// response from the server, so the count grows while it makes progress, and stays constant while it waits for a lock.
fn sleeps(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let count = status
        .lines()
        .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
    count.trim().parse().ok()
}

/// Awaits `work` while process `pid` makes progress. Returns `None` after `stall` without any.
pub async fn while_program_works<T>(
    pid: Option<u32>,
    stall: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    let stalled = async {
        let (mut last_count, mut last_progress) = (None, Instant::now());
        while last_progress.elapsed() < stall {
            tokio::time::sleep(stall / 20).await;
            let count = pid.and_then(sleeps);
            if count > last_count {
                (last_count, last_progress) = (count, Instant::now());
            }
        }
    };
    tokio::select! {
        biased;
        result = work => Some(result),
        () = stalled => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a shell script, and returns whether it exits without being considered stalled for 2 s.
    async fn finishes(script: &str) -> bool {
        let mut command = tokio::process::Command::new("/bin/sh");
        let mut child = command
            .args(["-c", script])
            .kill_on_drop(true)
            .spawn()
            .expect("a shell");
        while_program_works(child.id(), Duration::from_secs(2), child.wait())
            .await
            .is_some()
    }

    #[tokio::test]
    async fn only_a_blocked_program_times_out() {
        // The first script runs for 3 s, longer than the limit, but wakes up regularly. The second never wakes up.
        let busy = finishes("for i in $(seq 30); do sleep 0.1; done");
        assert_eq!(tokio::join!(busy, finishes("exec sleep 60")), (true, false));
    }
}

//! Extracts the reason for a server's exit from its log.

/// Messages about connections rejected during startup or shutdown, those of the archiver, and the postmaster's follow-up
/// messages after a process has failed.
const NOISE_PATTERNS: [&str; 8] = [
    "archive command",
    "FATAL:  the database system is ",
    "Consistent recovery state has not been yet reached",
    "Hot standby mode is disabled",
    "Recovery snapshot is not yet ready",
    "terminating any other active server processes",
    "shutting down due to startup process failure",
    "abnormal database system shutdown",
];

/// Returns the last `count` lines that may explain the exit, in order. Without filtering, clients that keep
/// reconnecting would push out the relevant lines.
pub fn relevant_lines(log: &str, count: usize) -> Vec<&str> {
    let is_relevant = |line: &&str| !NOISE_PATTERNS.iter().any(|noise| line.contains(noise));
    let mut lines: Vec<&str> = log.lines().rev().filter(is_relevant).take(count).collect();
    lines.reverse();
    lines
}

#[cfg(test)]
mod tests {
    use super::relevant_lines;

    #[test]
    fn skips_messages_about_rejected_clients() {
        let log = "\
            FATAL:  could not restore file \"x\" from archive: command failed\n\
            FATAL:  the database system is not yet accepting connections\n\
            DETAIL:  Consistent recovery state has not been yet reached.\n\
            FATAL:  archive command was terminated by signal 3: Quit\n\
            LOG:  startup process (PID 110) exited with exit code 1\n\
            LOG:  terminating any other active server processes\n\
            LOG:  shutting down due to startup process failure\n\
            LOG:  database system is shut down\n";
        let lines = relevant_lines(log, 3);
        assert!(lines[0].contains("could not restore file"), "{lines:?}");
        assert_eq!(relevant_lines("a\nb\nc", 2), ["b", "c"]);
        assert!(relevant_lines("", 2).is_empty());
    }
}

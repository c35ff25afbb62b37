//! Maintains the agent's block at the start of `pg_hba.conf` and `pg_ident.conf`. The rest of these files is not
//! changed.

use crate::Credentials;
use crate::configuration::conf_text::quote_name;
use crate::configuration::owned_settings::SLOT_SYNC_DATABASE;
use agent_core::cluster::COMPARE_ROLE;
use std::fmt::Write;

const BLOCK_BEGIN: &str =
    "# >>> pgctl-agent: this block is rewritten by the agent; lines after it are the operator's";
const BLOCK_END: &str = "# <<< pgctl-agent";
/// The superuser that `initdb` creates, and the default role that the agent connects as.
pub const SUPERUSER: &str = "postgres";

/// The role with which the two clusters of a major upgrade connect to each other. It exists only during the upgrade.
pub const UPGRADE_ROLE: &str = "pgctl_upgrade";
/// The file that lists the databases in which clients are rejected. `pg_hba.conf` refers to it, so clients can be
/// rejected and accepted without changing that file, which needs an fsync.
pub const REFUSED_FILE: &str = "pgctl.refused";

/// The comment at the end of the entry for the preview role, which may log in to the new standbys of a major upgrade
/// before the cutover.
pub const PREVIEW_MARK: &str = "# pgctl upgrade preview";

/// Returns the contents of [`REFUSED_FILE`]: a list that matches every database if `all` is set, and none otherwise.
pub fn refused_databases(all: bool) -> &'static str {
    // An empty file would make the entry invalid.
    if all {
        "all, replication\n"
    } else {
        "pgctl_no_such_database\n"
    }
}

/// Returns the agent's block for `pg_hba.conf`.
///
/// The first matching entry applies, so the agent's entries precede `operator`, the lines configured in `postgres.hba`.
/// The operator can then neither lock the agents out, nor admit the replication role without its password.
///
/// `superuser` is the agent's role on the Unix socket, `rollout` executes schema changes, and `preview` is exempt while
/// clients are rejected.
pub fn hba_entries(
    credentials: &Credentials,
    superuser: &str,
    rollout_role: Option<&str>,
    preview: Option<&str>,
    operator_lines: &[String],
) -> String {
    let preview = preview.map_or_else(String::new, |role| {
        format!("host all {} all scram-sha-256 {PREVIEW_MARK}\n", quote_name(role))
    });
    let agent_role = format_role(superuser);
    let replication = quote_name(&credentials.replication_user);
    let rewind = quote_name(&credentials.rewind_user);
    // `pgctl audit` cannot see comments. It distinguishes the default entry from an operator's entry by the gap that
    // this comment line leaves in the line numbers.
    let gap = if operator_lines.is_empty() {
        "# postgres.hba is empty, so the last entry of this block accepts passwords from any address.\n"
    } else {
        ""
    };
    // Not `hostssl`: replication must survive `ssl = off`, and the other cluster of an upgrade may not use TLS.
    // `pgctl audit` recognizes the four SCRAM entries by their position around the entry for the upgrade role.
    let mut block = format!(
        "local all {agent_role} peer map=pgctl\n\
         local replication {agent_role} peer map=pgctl\n\
         local all {COMPARE_ROLE} peer map=pgctl\n\
         host replication {replication} all scram-sha-256\n\
         host all {rewind} all scram-sha-256\n\
         host all {UPGRADE_ROLE} all scram-sha-256\n\
         host {SLOT_SYNC_DATABASE} {replication} all scram-sha-256\n\
         {gap}{preview}\
         local @{REFUSED_FILE} all reject\n\
         host @{REFUSED_FILE} all all reject\n"
    );
    if let Some(role) = rollout_role.filter(|role| *role != superuser) {
        block.push_str(&format!("local all {} peer map=pgctl\n", quote_name(role)));
    }
    if operator_lines.is_empty() {
        block.push_str("host all all all scram-sha-256\n");
    }
    for line in operator_lines {
        block.push_str(line);
        block.push('\n');
    }
    block
}

/// Returns the entries of [`hba_entries`] that remain without an agent: those of the superuser, standbys and clients.
pub fn plain_hba_entries(credentials: &Credentials, superuser: &str, operator_lines: &[String]) -> String {
    let (superuser, replication) = (format_role(superuser), quote_name(&credentials.replication_user));
    let default = operator_lines
        .is_empty()
        .then_some("host all all all scram-sha-256");
    let clients = Vec::from_iter(operator_lines.iter().map(String::as_str).chain(default)).join("\n");
    format!(
        "local all {superuser} peer map=pgctl\n\
         local replication {superuser} peer map=pgctl\n\
         host replication {replication} all scram-sha-256\n\
         host {SLOT_SYNC_DATABASE} {replication} all scram-sha-256\n\
         {clients}\n"
    )
}

/// Returns `content` with `entries` in place of the agent's block. A later copy of one of them has no effect, and is
/// omitted.
pub fn with_plain_entries(content: &[u8], entries: &str) -> Vec<u8> {
    let is_new = |line: &str| entries.lines().all(|entry| entry != line.trim_end());
    [
        entries.as_bytes(),
        &super::conf::filter_lines(&without_block(content), is_new),
    ]
    .concat()
}

/// Returns the agent's block for `pg_ident.conf`. It maps root and the OS users of the server and the agent to the
/// superuser, the rollout role, which executes schema changes, and the role of comparisons. The operator's entries follow.
pub fn ident_entries(
    server_user: &str,
    superuser: &str,
    rollout_role: Option<&str>,
    operator_lines: &[String],
) -> String {
    let agent_user = nix::unistd::User::from_uid(nix::unistd::Uid::effective())
        .ok()
        .flatten();
    let mut users = vec!["root".to_owned(), server_user.to_owned()];
    users.extend(agent_user.map(|user| user.name));
    users.sort();
    users.dedup();

    let mut roles = vec![format_role(superuser)];
    if let Some(role) = rollout_role.filter(|role| *role != superuser) {
        roles.push(quote_name(role));
    }
    roles.push(quote_name(COMPARE_ROLE));

    let mut block = String::new();
    for user in &users {
        for role in &roles {
            // Writing to a string cannot fail.
            let _ = writeln!(block, "pgctl {} {role}", quote_name(user));
        }
    }
    for line in operator_lines {
        block.push_str(line);
        block.push('\n');
    }
    block
}

/// Quotes a role name, unless it is the default superuser.
fn format_role(name: &str) -> String {
    if name == SUPERUSER {
        name.to_owned()
    } else {
        quote_name(name)
    }
}

/// Returns `content` with `block` at its start, between the agent's markers. The bytes of the rest are preserved,
/// because comments may be in any encoding.
pub fn with_block(content: &[u8], block: &str) -> Vec<u8> {
    let mut text = format!("{BLOCK_BEGIN}\n{block}{BLOCK_END}\n").into_bytes();
    text.extend(without_block(content));
    if !text.ends_with(b"\n") {
        text.push(b'\n');
    }
    text
}

/// The operator's part of a file.
pub fn without_block(content: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    let mut inside = false;
    for line in content.split_inclusive(|byte| *byte == b'\n') {
        match line.trim_ascii_end() {
            marker if marker == BLOCK_BEGIN.as_bytes() => inside = true,
            marker if marker == BLOCK_END.as_bytes() => inside = false,
            _ if inside => {}
            _ => text.extend_from_slice(line),
        }
    }
    text
}

/// Whether the agent's block comes before every other entry.
pub fn begins_with_block(content: &[u8]) -> bool {
    let mut lines = content.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    while let Some(line) = lines.next() {
        if line == BLOCK_BEGIN.as_bytes() {
            // The block must not have been commented out.
            return lines
                .next()
                .is_some_and(|first_entry| !first_entry.starts_with(b"#"));
        }
        let is_entry = !line.is_empty() && !line.starts_with(b"#");
        if is_entry {
            return false;
        }
    }
    false
}

/// Returns the number of lines up to the last entry that rejects clients on the agent's behalf. The operator's entries
/// follow.
pub fn agent_line_count(content: &[u8]) -> usize {
    let last = format!("host @{REFUSED_FILE} all all reject");
    let mut lines = content.split(|byte| *byte == b'\n');
    lines
        .position(|line| line == last.as_bytes())
        .map_or(0, |at| at + 1)
}

/// Returns the number of lines up to the end of the agent's block.
pub fn block_line_count(content: &[u8]) -> usize {
    let mut lines = content.split(|byte| *byte == b'\n');
    lines
        .position(|line| line == BLOCK_END.as_bytes())
        .map_or(0, |at| at + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_block_and_keeps_operator_lines() {
        let operator_lines = b"# m\xefne\nhost all app 10.0.0.0/8 md5\n";
        let first = with_block(operator_lines, "one\n");
        let second = with_block(&first, "two\n");
        let block = format!("{BLOCK_BEGIN}\ntwo\n{BLOCK_END}\n");
        assert_eq!(second, [block.as_bytes(), operator_lines].concat());
        assert_eq!(block_line_count(&second), 3);
        assert_eq!(block_line_count(operator_lines), 0);
        assert_eq!(
            with_block(&second, "two\n"),
            second,
            "writing it again changes nothing"
        );
    }

    #[test]
    fn agent_entries_precede_operator_entries() {
        let credentials = Credentials {
            replication_user: "all".to_owned(),
            replication_password: "x".into(),
            rewind_user: "rewind".to_owned(),
            rewind_password: "y".into(),
            source_tls_options: std::collections::BTreeMap::new(),
        };
        // `pgctl audit` relies on these positions.
        let fallback = hba_entries(&credentials, SUPERUSER, None, None, &[]);
        let from_upgrade: Vec<&str> = fallback
            .lines()
            .skip_while(|line| !line.contains(UPGRADE_ROLE))
            .collect();
        assert!(from_upgrade[2].starts_with('#'), "{fallback}");
        assert_eq!(from_upgrade[5], "host all all all scram-sha-256");
        let rules = hba_entries(
            &credentials,
            SUPERUSER,
            Some("own\"er"),
            None,
            &["local all all reject".to_owned()],
        );
        assert!(!rules.contains('#'), "{rules}");
        let rollout_entry = rules.find("local all \"own\"\"er\" peer map=pgctl\n");
        assert!(rollout_entry < rules.find("local all all reject"), "{rules}");
        assert!(rollout_entry.is_some(), "{rules}");
        let lines = ident_entries("postgres", "all", Some("owner"), &["staff ann ann".to_owned()]);
        assert!(lines.ends_with("\nstaff ann ann\n"), "{lines}");
        assert!(lines.contains("pgctl \"postgres\" \"owner\"\n"), "{lines}");
        assert!(lines.contains("pgctl \"postgres\" \"all\"\n"), "{lines}");
        assert!(rules.starts_with("local all postgres peer map=pgctl\n"));
        assert!(rules.ends_with("local all all reject\n"));
        assert!(
            rules.contains("host replication \"all\" all"),
            "a role named like a keyword is quoted"
        );
    }
}

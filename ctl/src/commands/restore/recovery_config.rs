//! Writes the configuration with which a restored server recovers.

use super::account::Account;
use super::{Action, Args, handover, scratch};
use crate::repositories::Opened;
use repository::{Inventory, Plan, RecoveryOrder, Target, parse_time_exactly};
use std::fmt::Write;
use std::path::Path;

/// What a restored server must not have of the one that was copied.
const LEFT_OUT: [&str; 4] = [
    "standby.signal",
    "recovery.signal",
    "postmaster.pid",
    "pgctl.pass",
];
const ORDER: &str = "pgctl.recovery.json";
/// The file that an agent generates.
pub(super) const AGENT_SETTINGS: &str = "pgctl.conf";

/// `account` is set if root restores for another account; see [`handover`].
pub(super) fn configure(
    into: &Path,
    args: &Args,
    plan: &Plan,
    opened: &Opened,
    there: &Inventory,
    account: Option<&Account>,
) -> Result<(), String> {
    for name in LEFT_OUT {
        match os_account::remove_file(into.join(name)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                return Err(format!("could not remove file \"{name}\": {error}"));
            }
            _ => {}
        }
    }
    let order = RecoveryOrder {
        throw_away: args.scratch.is_some(),
        ..RecoveryOrder::of(plan, &opened.repository, &opened.line, there)
    };
    let json = serde_json::to_vec_pretty(&order).map_err(|error| error.to_string())?;
    let write = |name: &str, content: &[u8]| {
        os_account::write(into.join(name), content)
            .map_err(|error| format!("could not write file \"{name}\": {error}"))
    };
    write(ORDER, &json)?;
    let auto = into.join("postgresql.auto.conf");
    // The target of an earlier recovery would be a second one, which the server refuses.
    let kept = os_account::read_to_string(&auto).unwrap_or_default();
    let kept = kept
        .lines()
        .filter(|line| !line.trim_start().starts_with("recovery_target"));
    let mut text: String = kept.flat_map(|line| [line, "\n"]).collect();
    text.push_str(&settings(
        into,
        args,
        plan,
        &restore_command(into, args, account)?,
    ));
    write("postgresql.auto.conf", text.as_bytes())?;
    if let Ok(mut settings) = os_account::read(into.join(AGENT_SETTINGS)) {
        let overrides = node_overrides(into, &String::from_utf8_lossy(&settings), account);
        settings.extend(overrides.bytes());
        write(AGENT_SETTINGS, &settings)?;
    }
    write("recovery.signal", b"")
}

/// The last word of the server's configuration: this one is nobody's standby, and archives nothing.
fn settings(into: &Path, args: &Args, plan: &Plan, restore_command: &str) -> String {
    let place = |name: &str| into.join(name).display().to_string();
    let mut all = vec![
        ("restore_command", restore_command.to_owned()),
        ("recovery_target_timeline", plan.timeline.to_string()),
        ("archive_mode", "off".to_owned()),
        ("archive_command", String::new()),
        ("primary_conninfo", String::new()),
        ("primary_slot_name", String::new()),
        ("synchronous_standby_names", String::new()),
        ("cluster_name", "restored".to_owned()),
        ("listen_addresses", "localhost".to_owned()),
        ("port", args.port.to_string()),
        ("unix_socket_directories", args.socket_dir.display().to_string()),
        ("hba_file", place("pg_hba.conf")),
        ("ident_file", place("pg_ident.conf")),
        ("log_directory", "log".to_owned()),
    ];
    match &plan.target {
        Target::Latest => {}
        Target::Immediate => all.push(("recovery_target", "immediate".to_owned())),
        Target::Time(ms) => {
            // The plan goes by milliseconds, and PostgreSQL by the very time that was asked for.
            let asked = args.to_time.as_deref().and_then(parse_time_exactly);
            let exact = asked.unwrap_or(ms * 1_000);
            all.push(("recovery_target_time", repository::show_time_exactly(exact)));
        }
        Target::Lsn(lsn) => all.push(("recovery_target_lsn", lsn.to_string())),
        Target::Xid(xid) => all.push(("recovery_target_xid", xid.to_string())),
        Target::Name(name) => all.push(("recovery_target_name", name.clone())),
    }
    if plan.target != Target::Latest {
        let action = match args.action {
            Action::Pause => "pause",
            Action::Promote => "promote",
            Action::Shutdown => "shutdown",
        };
        all.push(("recovery_target_action", action.to_owned()));
        let inclusive = if args.exclusive { "off" } else { "on" };
        all.push(("recovery_target_inclusive", inclusive.to_owned()));
    }
    if args.without_libraries || args.scratch.is_some() {
        all.push(("shared_preload_libraries", String::new()));
        all.push(("session_preload_libraries", String::new()));
        all.push(("max_logical_replication_workers", "0".to_owned()));
    }
    if args.scratch.is_some() {
        all.extend(scratch::settings(into));
    }
    let mut text = String::from("\n# Written by pgctl restore.\n");
    for (name, value) in all {
        // Writing into a String cannot fail.
        let _ = writeln!(text, "{name} = {}", pg_quote::setting(&value));
    }
    text
}

fn restore_command(into: &Path, args: &Args, account: Option<&Account>) -> Result<String, String> {
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    let config = match account {
        Some(_) => handover::config_file(into),
        None => args
            .which
            .config
            .canonicalize()
            .map_err(|error| error.to_string())?,
    };
    let quoted = |path: &Path| pg_quote::wal_command_word(&path.to_string_lossy());
    let mut words = vec![
        quoted(&own),
        "wal get --order".to_owned(),
        quoted(&into.join(ORDER)),
        "--config".to_owned(),
        quoted(&config),
    ];
    if let Some(name) = &args.which.repository {
        words.push(format!("--repository {}", quoted(Path::new(name))));
    }
    words.push("%f %p".to_owned());
    Ok(words.join(" "))
}

/// Overrides the settings that only made sense on the node that was backed up. These go into the agent's file, so they
/// disappear if an agent takes the directory over.
fn node_overrides(into: &Path, agent_settings: &str, account: Option<&Account>) -> String {
    let mut text = String::new();
    let value = |name: &str| {
        let mut settings = agent_settings.lines().filter_map(|line| line.split_once('='));
        settings
            .rfind(|(key, _)| key.trim() == name)?
            .1
            .split('\'')
            .nth(1)
    };
    // Certificates are stored outside the data directory, and the server does not start without them.
    let mut files = ["ssl_cert_file", "ssl_key_file", "ssl_ca_file", "ssl_crl_file"]
        .into_iter()
        .filter_map(value);
    if let Some(file) = files.find(|file| os_account::open(into.join(file)).is_err()) {
        eprintln!("disabling SSL in the restored server: could not read file \"{file}\"");
        text.push_str("ssl = 'off'\n");
    }
    if value("recovery_min_apply_delay").is_some() {
        text.push_str("recovery_min_apply_delay = '0'\n");
    }
    if account.is_some() {
        let _ = writeln!(text, "recovery_end_command = 'rm -rf {}'", handover::DIRECTORY);
    }
    text
}

//! Parses the sections of `node.toml` that connect other systems to a change of primary, and formats them for
//! `--dump-config`: `[[hooks.run]]` (the operator's scripts), `[address]` (virtual IPs) and `[poolers]` (PgBouncer).

use super::IpNet;
use super::closest_match;
use super::entry::{
    EntryError, Table, absolute, command_to_toml, entries, known_fields, seconds, table_to_toml, text,
};
use super::reader::{Reader, scalar};
use ::config::{Value, ValueKind};
use pg_client::Target;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// An event that triggers hooks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookEvent {
    BeforePromotion,
    /// The new primary has started to accept clients.
    Promotion,
    /// A switchover is about to shut this primary down.
    BeforeDemotion,
    /// The local server, which was the primary, has stopped.
    Demotion,
    /// An operator has requested a restart of the server.
    BeforeRestart,
    Restart,
}

impl HookEvent {
    pub const ALL: [HookEvent; 6] = [
        HookEvent::BeforePromotion,
        HookEvent::Promotion,
        HookEvent::BeforeDemotion,
        HookEvent::Demotion,
        HookEvent::BeforeRestart,
        HookEvent::Restart,
    ];

    /// Returns the name used in the configuration and passed to hooks.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            HookEvent::BeforePromotion => "before-promotion",
            HookEvent::Promotion => "promotion",
            HookEvent::BeforeDemotion => "before-demotion",
            HookEvent::Demotion => "demotion",
            HookEvent::BeforeRestart => "before-restart",
            HookEvent::Restart => "restart",
        }
    }
}

/// The `[address]` section of `node.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    pub all: Vec<IpNet>,
    pub interface: String,
}

impl std::fmt::Display for Addresses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all: Vec<String> = self.all.iter().map(ToString::to_string).collect();
        write!(f, "{} on {}", all.join(", "), self.interface)
    }
}

const HOOKS: &str = "hooks.run";
const POOLERS: &str = "poolers.pgbouncer";
const HOOK_FIELDS: [&str; 5] = ["on", "command", "timeout_s", "tries", "wait"];
const DEFAULT_TIMEOUT_S: u64 = 30;
const MAX_TIMEOUT_S: u64 = 3_600;
const MAX_TRIES: i64 = 100;

/// A command that runs on certain events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hook {
    /// The events that trigger the hook.
    pub on: Vec<HookEvent>,
    /// An absolute path.
    pub program: PathBuf,
    pub arguments: Vec<String>,
    pub timeout: Duration,
    /// The maximum number of attempts.
    pub tries: u32,
    /// Whether the triggering operation waits for the hook to finish.
    pub wait: bool,
}

pub(super) fn hooks(reader: &mut Reader) -> Vec<Hook> {
    entries(reader, HOOKS, hook)
}

/// Parses one entry of `[[hooks.run]]`.
fn hook(entry: &Value) -> Result<Hook, EntryError> {
    let ValueKind::Table(fields) = &entry.kind else {
        return Err(EntryError::NotATable {
            example: "{ on = [\"promotion\"], command = [\"/usr/local/sbin/notify\"] }",
        });
    };
    let fields = known_fields(fields, &HOOK_FIELDS)?;
    let events = string_list(&fields, "on")
        .filter(|events| !events.is_empty())
        .ok_or_else(|| EntryError::invalid("on", "a list of events"))?;
    let mut command = string_list(&fields, "command").unwrap_or_default().into_iter();
    let program = command
        .next()
        .ok_or_else(|| EntryError::invalid("command", "a list: a program and its arguments"))?;
    let wait = match fields.get("wait").map(|value| &value.kind) {
        None => false,
        Some(ValueKind::Boolean(wait)) => *wait,
        Some(_) => return Err(EntryError::invalid("wait", "true or false")),
    };
    Ok(Hook {
        on: events
            .iter()
            .map(|name| hook_event(name))
            .collect::<Result<_, _>>()?,
        program: absolute("command", &program)?,
        arguments: command.collect(),
        timeout: hook_timeout(&fields)?,
        tries: hook_tries(&fields)?,
        wait,
    })
}

/// Returns `None` if the field is missing, or is not a list of scalars.
fn string_list(fields: &Table, key: &str) -> Option<Vec<String>> {
    match &fields.get(key)?.kind {
        ValueKind::Array(items) => items.iter().map(scalar).collect(),
        _ => None,
    }
}

fn hook_event(name: &str) -> Result<HookEvent, EntryError> {
    let found = HookEvent::ALL.into_iter().find(|event| event.name() == name);
    found.ok_or_else(|| EntryError::UnknownEvent {
        name: name.to_owned(),
        closest: closest_match(name, HookEvent::ALL.map(HookEvent::name)),
    })
}

fn hook_timeout(fields: &Table) -> Result<Duration, EntryError> {
    let timeout_s = seconds(fields, "timeout_s", 1, MAX_TIMEOUT_S)?;
    Ok(Duration::from_secs(timeout_s.unwrap_or(DEFAULT_TIMEOUT_S)))
}

fn hook_tries(fields: &Table) -> Result<u32, EntryError> {
    match fields.get("tries").map(|value| &value.kind) {
        None => Ok(1),
        Some(ValueKind::I64(tries)) if (1..=MAX_TRIES).contains(tries) => {
            Ok(u32::try_from(*tries).unwrap_or(1))
        }
        Some(_) => Err(EntryError::NumberOutOfRange {
            field: "tries",
            max: MAX_TRIES,
        }),
    }
}

/// Reads the virtual IPs and their network interface. Returns `None` if there are none, or if a problem was recorded.
pub(super) fn addresses(reader: &mut Reader) -> Option<Addresses> {
    const ADDRESSES: &str = "address.primary";
    const INTERFACE: &str = "address.interface";
    let mut all = Vec::new();
    for value in reader.list(ADDRESSES) {
        match scalar(&value).and_then(|text| text.parse::<IpNet>().ok()) {
            Some(address) => all.push(address),
            None => reader.add_problem(
                ADDRESSES,
                format!("invalid address \"{value}\"; use CIDR notation, such as \"10.0.0.100/24\""),
            ),
        }
    }
    let Some(interface) = reader.text(INTERFACE) else {
        if !all.is_empty() {
            reader.add_problem(
                INTERFACE,
                "required key is missing; specify the interface for the virtual IP, such as eth0",
            );
        }
        return None;
    };
    if !is_valid_interface(&interface) {
        reader.add_problem(INTERFACE, format!("invalid network interface name {interface:?}"));
        return None;
    }
    (!all.is_empty()).then_some(Addresses { all, interface })
}

fn is_valid_interface(name: &str) -> bool {
    // Linux limits an interface name to 15 bytes.
    (1..16).contains(&name.len()) && name.chars().all(|c| c.is_ascii_graphic() && c != '/')
}

/// Reads the connection strings of PgBouncer's admin consoles.
pub(super) fn poolers(reader: &mut Reader) -> Vec<Target> {
    let mut consoles = Vec::new();
    for (index, entry) in reader.list(POOLERS).iter().enumerate() {
        // Wrap the value in a table, in order to reuse the validation in `text`.
        let fields = BTreeMap::from([("entry".to_owned(), entry.clone())]);
        let given = text(&fields, "entry").ok().flatten().unwrap_or_default();
        match super::pooler::parse(&given) {
            Ok(console) => consoles.push(console),
            Err(error) => reader.add_problem(POOLERS, format!("entry {} {error}", index + 1)),
        }
    }
    consoles
}

pub(super) fn hooks_to_toml(hooks: &[Hook]) -> toml::Value {
    let tables = hooks.iter().map(|hook| {
        let events: Vec<&str> = hook.on.iter().map(|event| event.name()).collect();
        let timeout_s = i64::try_from(hook.timeout.as_secs()).unwrap_or(i64::MAX);
        table_to_toml(vec![
            ("on", events.into()),
            ("command", command_to_toml(&hook.program, &hook.arguments)),
            ("timeout_s", timeout_s.into()),
            ("tries", hook.tries.into()),
            ("wait", hook.wait.into()),
        ])
    });
    toml::Value::Array(tables.collect())
}

/// Formats the poolers for `--dump-config`, without passwords.
pub(super) fn poolers_to_toml(consoles: &[Target]) -> toml::Value {
    let entries = consoles.iter().map(|console| {
        let pairs = ["host", "port", "user", "dbname"]
            .into_iter()
            .filter_map(|name| Some(format!("{name}={}", pg_quote::conninfo_value(console.get(name)?))));
        toml::Value::String(pairs.collect::<Vec<_>>().join(" "))
    });
    toml::Value::Array(entries.collect())
}

#[cfg(test)]
mod tests {
    use crate::HookEvent;
    use crate::{ConfigError, Loaded, parse};

    const BASE_CONFIG: &str = "[node]\nname = \"n1\"\nstate_dir = \"/var/lib/pgctl\"\n[cluster]\nname = \"demo\"\n\
        members = [{ name = \"n1\", peer = \"10.0.0.1:7432\" }]\n[postgres]\ndata_dir = \"/srv/demo\"\n\
        listen = \"10.0.0.1:5432\"\n";

    fn read(text: &str) -> Result<Loaded, ConfigError> {
        parse("node.toml", &format!("{BASE_CONFIG}{text}"), [])
    }

    #[test]
    fn parses_hooks_and_poolers_and_hides_passwords() {
        let given = "[[hooks.run]]\non = [\"promotion\", \"demotion\"]\ncommand = [\"/sbin/tell\", \"-v\"]\ntries = 3\n\
            [poolers]\npgbouncer = [\"host=10.0.0.5 port=6432 user=pgctl password=hunter2\"]\n";
        let loaded = read(given).expect("valid");
        let hook = &loaded.config.hooks[0];
        assert_eq!(hook.on, [HookEvent::Promotion, HookEvent::Demotion]);
        assert_eq!((hook.arguments.len(), hook.tries, hook.wait), (1, 3, false));
        assert_eq!(loaded.config.poolers[0].get("dbname"), Some("pgbouncer"));
        let dump = loaded.dump();
        assert!(!dump.contains("hunter2") && dump.contains("port=6432"), "{dump}");
        assert!(!format!("{:?}", loaded.config).contains("hunter2"));
    }

    #[test]
    fn rejects_invalid_hooks_and_poolers() {
        let hook = |rest: &str| format!("[[hooks.run]]\n{rest}\n");
        for (given, word) in [
            (hook("command = [\"/x\"]"), "on must be"),
            (
                hook("on = [\"promoted\"]\ncommand = [\"/x\"]"),
                "did you mean promotion?",
            ),
            (hook("on = [\"promotion\"]\ncommand = [\"x\"]"), "absolute path"),
            (
                hook("on = [\"promotion\"]\ncommand = [\"/x\"]\ntimeout = 3"),
                "did you mean timeout_s?",
            ),
            (
                "[poolers]\npgbouncer = [\"password=hunter2\"]\n".to_owned(),
                "with a host",
            ),
        ] {
            let error = read(&given).expect_err(&given).to_string();
            assert!(error.contains(word) && !error.contains("hunter2"), "{error}");
        }
    }
}

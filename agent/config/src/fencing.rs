//! Parses the `[fencing]` section of `node.toml`. *Fencing* stops a primary whose *lease*, its time-limited permission
//! to accept writes, has expired. The section configures:
//!
//! * `kernel_lease`: a packet filter that blocks the server's traffic.
//! * `watchdog`: a device that resets the machine if the agent hangs.
//! * `suspend_s`: how long the server is frozen before it is killed.
//! * `devices`: the means of powering off other nodes (STONITH). Each is a fence agent (a program such as
//!   `fence_ipmilan`, unrelated to pgctl's agent), a command, or an HTTP call.

use super::entry::{
    EntryError, Table, absolute, command_to_toml, entries, known_fields, seconds, table_to_toml, text,
};
use super::reader::{Reader, scalar};
use super::{FenceDevice, FenceMethod, FencePolicy, Fencing, HttpCall, is_secret};
use ::config::{Value, ValueKind};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use units::Unit;

const DEVICES: &str = "fencing.devices";
const FIELDS: [&str; 6] = ["node", "delay_s", "agent", "options", "command", "http"];
const HTTP_FIELDS: [&str; 8] = [
    "ca_file",
    "method",
    "url",
    "expect",
    "status_url",
    "status_expect",
    "status_contains",
    "headers",
];
const MAX_DELAY_S: u64 = 60;

pub(super) fn fencing(reader: &mut Reader) -> Fencing {
    let kernel_lease = policy(reader, "fencing.kernel_lease").unwrap_or(FencePolicy::Automatic);
    let watchdog = policy(reader, "fencing.watchdog").unwrap_or(FencePolicy::Off);
    let watchdog_device = super::build::optional_path(reader, "fencing.watchdog_device")
        .unwrap_or_else(|| PathBuf::from("/dev/watchdog"));
    Fencing {
        kernel_lease,
        watchdog,
        watchdog_device,
        watchdog_timeout_s: watchdog_timeout_s(reader),
        suspend: Duration::from_secs(suspend_s(reader)),
        devices: entries(reader, DEVICES, device),
    }
}

/// An invalid value yields a stand-in, so that the remaining keys are still checked.
fn watchdog_timeout_s(reader: &mut Reader) -> u64 {
    const KEY: &str = "fencing.watchdog_timeout_s";
    match reader.scalar(KEY).map(|text| Unit::Seconds.parse(&text)) {
        None => 1,
        Some(Ok(seconds)) if (1..=60).contains(&seconds) => seconds,
        Some(_) => {
            reader.reject_value(KEY);
            1
        }
    }
}

fn suspend_s(reader: &mut Reader) -> u64 {
    const KEY: &str = "fencing.suspend_s";
    match reader.scalar(KEY).map(|text| Unit::Seconds.parse(&text)) {
        None => 10,
        Some(Ok(seconds)) if seconds <= 60 => seconds,
        Some(_) => {
            reader.reject_value(KEY);
            0
        }
    }
}

fn policy(reader: &mut Reader, key: &'static str) -> Option<FencePolicy> {
    let given = reader.text(key)?;
    let policy = FencePolicy::ALL.into_iter().find(|policy| policy.name() == given);
    if policy.is_none() {
        reader.reject_value(key);
    }
    policy
}

fn device(entry: &Value) -> Result<FenceDevice, EntryError> {
    let ValueKind::Table(fields) = &entry.kind else {
        return Err(EntryError::NotATable {
            example: "{ node = \"n1\", agent = \"/usr/sbin/fence_ipmilan\" }",
        });
    };
    let fields = known_fields(fields, &FIELDS)?;
    let node = text(&fields, "node")?.ok_or(EntryError::MissingNode)?;
    let delay_s = seconds(&fields, "delay_s", 0, MAX_DELAY_S)?.unwrap_or(0);
    Ok(FenceDevice {
        node,
        delay: Duration::from_secs(delay_s),
        method: fence_method(&fields)?,
    })
}

fn fence_method(fields: &Table) -> Result<FenceMethod, EntryError> {
    let options = string_table(fields, "options")?;
    match (text(fields, "agent")?, fields.get("command"), fields.get("http")) {
        (Some(program), None, None) => Ok(FenceMethod::Agent {
            program: absolute("agent", &program)?,
            options,
        }),
        (None, Some(_), None) if !options.is_empty() => Err(EntryError::MisplacedOptions {
            instead: "a command takes arguments",
        }),
        (None, None, Some(_)) if !options.is_empty() => Err(EntryError::MisplacedOptions {
            instead: "an HTTP call takes headers",
        }),
        (None, Some(command), None) => fence_command(command),
        (None, None, Some(http)) => Ok(FenceMethod::Http(Box::new(http_call(http)?))),
        _ => Err(EntryError::AmbiguousMethod),
    }
}

fn fence_command(command: &Value) -> Result<FenceMethod, EntryError> {
    let ValueKind::Array(words) = &command.kind else {
        return Err(EntryError::invalid(
            "command",
            "a list: a program and its arguments",
        ));
    };
    let mut words = words.iter().map(scalar);
    let program = words.next().flatten().ok_or(EntryError::MissingProgram)?;
    let arguments: Option<Vec<String>> = words.collect();
    Ok(FenceMethod::Command {
        program: absolute("command", &program)?,
        arguments: arguments.ok_or_else(|| EntryError::invalid("command", "a list of strings"))?,
    })
}

/// Parses an HTTP device. `url` powers the node off, and `status_url` confirms that it is off. `expect` and
/// `status_expect` are the HTTP status codes that mean success.
fn http_call(value: &Value) -> Result<HttpCall, EntryError> {
    let ValueKind::Table(fields) = &value.kind else {
        return Err(EntryError::invalid(
            "http",
            "a table such as { url = \"http://pdu/3/off\", status_url = \"http://pdu/3\" }",
        ));
    };
    let fields = known_fields(fields, &HTTP_FIELDS)?;
    let method = text(&fields, "method")?.unwrap_or_else(|| "POST".to_owned());
    if !["GET", "POST", "PUT", "PATCH", "DELETE"].contains(&method.as_str()) {
        return Err(EntryError::invalid(
            "http.method",
            "GET, POST, PUT, PATCH or DELETE",
        ));
    }
    let (url, status_url) = (url(&fields, "url")?, url(&fields, "status_url")?);
    let ca_file = text(&fields, "ca_file")?.map(PathBuf::from);
    if ca_file.as_ref().is_some_and(|file| file.is_relative()) {
        return Err(EntryError::invalid("http.ca_file", "an absolute path"));
    }
    if ca_file.is_some() && (url.starts_with("http://") || status_url.starts_with("http://")) {
        return Err(EntryError::CaFileWithoutTls);
    }
    Ok(HttpCall {
        method,
        url,
        ca_file,
        expect: status_code(&fields, "expect")?,
        status_url,
        status_expect: status_code(&fields, "status_expect")?,
        status_contains: text(&fields, "status_contains")?,
        headers: string_table(&fields, "headers")?,
    })
}

fn status_code(fields: &Table, key: &str) -> Result<u16, EntryError> {
    match fields.get(key).map(|value| &value.kind) {
        None => Ok(200),
        Some(ValueKind::I64(code)) if (100..=599).contains(code) => Ok(u16::try_from(*code).unwrap_or(200)),
        Some(_) => Err(EntryError::invalid(
            format!("http.{key}"),
            "a status from 100 to 599",
        )),
    }
}

fn url(fields: &Table, key: &'static str) -> Result<String, EntryError> {
    let url = text(fields, key)?.ok_or(EntryError::MissingUrl(key))?;
    let host = url
        .strip_prefix("http://")
        .or_else(|| url.strip_prefix("https://"))
        .and_then(|rest| rest.split('/').next());
    let is_printable_ascii = url.bytes().all(|byte| byte.is_ascii_graphic());
    match host {
        Some(host) if is_printable_ascii && !host.is_empty() && !host.contains('@') => Ok(url),
        _ => Err(EntryError::invalid(
            format!("http.{key}"),
            "http://host[:port]/path or https://host[:port]/path; put credentials in headers",
        )),
    }
}

fn string_table(fields: &Table, key: &str) -> Result<BTreeMap<String, String>, EntryError> {
    let table = match fields.get(key).map(|value| &value.kind) {
        None => return Ok(BTreeMap::new()),
        Some(ValueKind::Table(table)) => table,
        Some(_) => return Err(EntryError::invalid(key, "a table of strings")),
    };
    let mut strings = BTreeMap::new();
    for (name, value) in table {
        // Each value must be a single line, because it is written as a `name=value` line or an HTTP header.
        match scalar(value).filter(|text| !text.contains(['\n', '\r', '\0'])) {
            Some(text) if !name.contains(['=', '\n', ' ']) && name != "action" => {
                strings.insert(name.clone(), text);
            }
            _ => {
                return Err(EntryError::invalid(
                    format!("{key}.{name}"),
                    "a single-line string with a valid name; action is reserved",
                ));
            }
        }
    }
    Ok(strings)
}

/// Formats the devices for `--dump-config`, with possible secrets redacted.
pub(super) fn to_toml(devices: &[FenceDevice]) -> toml::Value {
    toml::Value::Array(devices.iter().map(device_to_toml).collect())
}

fn device_to_toml(device: &FenceDevice) -> toml::Value {
    let delay = i64::try_from(device.delay.as_secs()).unwrap_or_default();
    let mut entry = vec![("node", device.node.as_str().into()), ("delay_s", delay.into())];
    match &device.method {
        FenceMethod::Agent { program, options } => {
            entry.push(("agent", program.display().to_string().into()));
            entry.push(("options", redacted(options)));
        }
        FenceMethod::Command { program, arguments } => {
            entry.push(("command", command_to_toml(program, arguments)));
        }
        FenceMethod::Http(call) => entry.push(("http", http_call_to_toml(call))),
    }
    table_to_toml(entry)
}

fn http_call_to_toml(call: &HttpCall) -> toml::Value {
    let mut http = vec![
        ("method", call.method.as_str().into()),
        ("url", call.url.as_str().into()),
        ("expect", i64::from(call.expect).into()),
        ("status_url", call.status_url.as_str().into()),
        ("status_expect", i64::from(call.status_expect).into()),
    ];
    if let Some(text) = &call.status_contains {
        http.push(("status_contains", text.as_str().into()));
    }
    if let Some(file) = &call.ca_file {
        http.push(("ca_file", file.display().to_string().into()));
    }
    http.push(("headers", redacted(&call.headers)));
    table_to_toml(http)
}

fn redacted(table: &BTreeMap<String, String>) -> toml::Value {
    let masked = table.iter().map(|(name, value)| {
        let value = if is_secret(name) { redact::MASK } else { value };
        (name.clone(), value.into())
    });
    toml::Value::Table(masked.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigError, Loaded, parse};

    const BASE_CONFIG: &str = r#"
[node]
name = "n1"
state_dir = "/var/lib/pgctl"
[cluster]
name = "demo"
members = [{ name = "n1", peer = "10.0.0.1:7432" }]
[postgres]
data_dir = "/var/lib/postgresql/demo"
listen = "10.0.0.1:5432"
"#;

    fn read(fencing: &str) -> Result<Loaded, ConfigError> {
        parse("node.toml", &format!("{BASE_CONFIG}{fencing}"), [])
    }

    /// Asserts that the `fencing` section is rejected with an error that contains `word`, and not the password
    /// `hunter2`.
    #[track_caller]
    fn assert_rejected(fencing: &str, word: &str) {
        let error = read(fencing).expect_err(fencing).to_string();
        assert!(error.contains(word), "{error}");
        assert!(!error.contains("hunter2"), "the error leaks a secret: {error}");
    }

    const THREE_DEVICES: &str = r#"
[[fencing.devices]]
node = "n1"
delay_s = 5
agent = "/usr/sbin/fence_ipmilan"
options = { ip = "10.0.9.1", password = "hunter2", lanplus = 1 }
[[fencing.devices]]
node = "n2"
command = ["/usr/local/sbin/power", "rack4"]
[[fencing.devices]]
node = "n3"
[fencing.devices.http]
url = "http://10.0.9.3:8080/7/off"
status_url = "http://10.0.9.3:8080/7"
status_contains = "off"
headers = { Authorization = "Bearer hunter2" }
"#;

    #[test]
    fn parses_all_three_device_kinds() {
        let fencing = read(THREE_DEVICES).expect("valid").config.fencing;
        assert_eq!(fencing.watchdog, FencePolicy::Off);
        let [agent, command, http] = &fencing.devices[..] else {
            panic!("expected three devices: {fencing:?}");
        };
        assert_eq!((agent.node.as_str(), agent.delay), ("n1", Duration::from_secs(5)));
        let FenceMethod::Agent { options, .. } = &agent.method else {
            panic!("the first device is not a fence agent");
        };
        assert_eq!(options["lanplus"], "1");
        assert_eq!(options["password"], "hunter2");
        let FenceMethod::Command { arguments, .. } = &command.method else {
            panic!("the second device is not a command");
        };
        assert_eq!(arguments, &["rack4"]);
        let FenceMethod::Http(call) = &http.method else {
            panic!("the third device is not an HTTP device");
        };
        assert_eq!(
            (call.method.as_str(), call.expect, call.status_expect),
            ("POST", 200, 200)
        );
        assert_eq!(
            call.headers["Authorization"], "Bearer hunter2",
            "header names keep their case"
        );
    }

    #[test]
    fn dump_and_debug_output_omit_secrets() {
        let loaded = read(THREE_DEVICES).expect("valid");
        let dump = loaded.dump().replace(redact::MASK, "x");
        assert!(
            !dump.contains("hunter2") && dump.contains("fence_ipmilan"),
            "{dump}"
        );
        assert!(!format!("{:?}", loaded.config).contains("hunter2"));
        read(
            &dump[dump.find("[fencing]").expect("the dump has this section")
                ..dump.find("[log]").expect("shown")],
        )
        .expect("the dumped section is valid");
    }

    #[test]
    fn warns_about_world_readable_device_secrets() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), format!("{BASE_CONFIG}{THREE_DEVICES}")).expect("written");
        let warned = |mode| {
            use std::os::unix::fs::PermissionsExt;
            std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(mode))
                .expect("the test owns the file");
            let warnings = crate::load(file.path(), []).expect("valid").warnings;
            warnings.iter().any(|warning| warning.contains("chmod 600"))
        };
        assert!(warned(0o644));
        assert!(!warned(0o600));
    }

    #[test]
    fn rejects_invalid_devices() {
        let device = |rest: &str| format!("[[fencing.devices]]\n{rest}\n");
        assert_rejected(&device("agent = \"/x\""), "node is missing");
        assert_rejected(&device("node = \"n2\""), "exactly one of agent, command and http");
        assert_rejected(
            &device("node = \"n2\"\nagent = \"/x\"\ncommand = [\"/y\"]"),
            "exactly one of",
        );
        assert_rejected(&device("node = \"n2\"\nagent = \"fence_x\""), "absolute path");
        assert_rejected(&device("node = \"n2\"\nagent = \"/x\"\ndelay_s = 61"), "0 to 60");
        assert_rejected(
            &device("node = \"n2\"\nagent = \"/x\"\noption = {}"),
            "did you mean options?",
        );
        assert_rejected(
            &device(
                "node = \"n2\"\nagent = \"/x\"\noptions = { action = \"reboot\", password = \"hunter2\" }",
            ),
            "action is reserved",
        );
        assert_rejected(&device("node = \"n2\"\ncommand = []"), "begin with a program");
        let http = |url: &str| {
            device(&format!(
                "node = \"n2\"\nhttp = {{ url = \"{url}\", status_url = \"http://x/\" }}"
            ))
        };
        // The next two arguments close the quoted URL, in order to add a `ca_file` field after it.
        assert_rejected(&http("https://x/off\", ca_file = \"ca.crt"), "absolute path");
        assert_rejected(&http("https://x/off\", ca_file = \"/ca.crt"), "requires https://");
        assert_rejected(&http("http://user:hunter@x/off"), "put credentials in headers");
        assert_rejected(&http("x/off"), "must be http://");
    }

    #[test]
    fn validates_watchdog_and_reports_its_timing() {
        let on = read("[fencing]\nwatchdog = \"required\"\n").expect("valid");
        assert!(on.summary().contains("watchdog: "), "{}", on.summary());
        let off = read("").expect("valid");
        assert!(!off.summary().contains("watchdog:"), "{}", off.summary());
        assert_rejected("[fencing]\nwatchdog = \"maybe\"\n", "off, automatic or required");
        assert_rejected("[fencing]\nwatchdog_timeout_s = 0\n", "1 to 60");
        assert_rejected("[fencing]\nwatchdog_device = \"watchdog\"\n", "absolute path");
        let short = "[fencing]\nwatchdog = \"automatic\"\n[bootstrap]\ntiming = \"lan-fast\"\n";
        let warned = read(short).expect("valid").warnings;
        assert!(
            warned
                .iter()
                .any(|warning| warning.contains("watchdog cannot be armed")),
            "{warned:?}"
        );
    }
}

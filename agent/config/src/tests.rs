//! Tests how `node.toml` and its environment overrides are loaded and validated. Most tests start from the valid file
//! `FULL`, change one thing, and check the resulting value or the reported problem.

mod reference;

use super::*;
use agent_core::cluster::SyncMode;
use agent_core::timing::TimingProfile;
use std::fmt::Write;

/// A valid configuration for node `n1`, in a cluster of two data nodes and a witness (a member without PostgreSQL).
pub(super) const FULL: &str = r#"
[node]
name = "n1"
state_dir = "/var/lib/pgctl"
[cluster]
name = "demo"
members = [
  { name = "n1", peer = "10.0.0.1:7432" },
  { name = "n2", peer = "10.0.0.2:7432" },
  { name = "w1", peer = "10.0.0.3:7432", witness = true },
]
[postgres]
data_dir = "/var/lib/postgresql/demo"
advertise = "10.0.0.1:5432"
hba = ["host all all 10.0.0.0/8 scram-sha-256"]
[postgres.parameters]
max_connections = 200
shared_buffers = "1GB"
jit = false
"pg_stat_statements.max" = 1000
"#;

fn read(text: &str) -> Result<Loaded, ConfigError> {
    parse("node.toml", text, [])
}

fn read_with(text: &str, environment: &[(&str, &str)]) -> Result<Loaded, ConfigError> {
    parse(
        "node.toml",
        text,
        environment
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned())),
    )
}

fn valid(text: &str) -> NodeConfig {
    read(text).unwrap_or_else(|error| panic!("{error}")).config
}

/// Returns the problems of an invalid configuration.
fn problems(result: Result<Loaded, ConfigError>) -> Vec<Problem> {
    match result {
        Err(ConfigError::Invalid { problems }) => problems,
        Err(other) => panic!("unexpected kind of error: {other}"),
        Ok(_) => panic!("the configuration was accepted"),
    }
}

/// Returns `FULL` with the first `from` replaced by `to`.
fn full_with(from: &str, to: &str) -> String {
    assert!(FULL.contains(from), "{from}");
    FULL.replacen(from, to, 1)
}

/// Asserts that the file `text` is rejected with a problem for `key` whose message contains `expected_text`.
#[track_caller]
fn assert_rejected(text: &str, key: &str, expected_text: &str) {
    let problems = problems(read(text));
    assert!(
        problems
            .iter()
            .any(|problem| problem.key == key && problem.text.contains(expected_text)),
        "no problem of {key} with {expected_text:?} in {problems:#?}"
    );
}

#[test]
fn parses_full_file_with_defaults() {
    let config = valid(FULL);
    assert_eq!(config.node.name, "n1");
    assert_eq!(config.peer.listen.to_string(), "0.0.0.0:7432");
    assert_eq!(config.peer.advertise.to_string(), "10.0.0.1:7432");
    assert_eq!(config.http.advertise.to_string(), "10.0.0.1:8008");
    let postgres = config.postgres.expect("a data node");
    assert_eq!(postgres.socket_dir, Path::new("/run/pgctl"));
    let parameter = |name: &str| postgres.parameters[name].as_str();
    assert_eq!(parameter("max_connections"), "200");
    assert_eq!(parameter("jit"), "off");
    assert_eq!(parameter("pg_stat_statements.max"), "1000");
    assert!(config.cluster.members[2].witness);
    assert_eq!(config.bootstrap, agent_core::cluster::Settings::default());
}

#[test]
fn tablespaces_are_mapped_by_their_paths() {
    let line = r#"tablespace_map = { "/mnt/Fast/" = "/srv/n2/fast", "/mnt/slow.1" = "/srv/n2/slow" }"#;
    let config = valid(&FULL.replacen("hba = ", &format!("{line}\nhba = "), 1));
    let map = config.postgres.expect("a data node").tablespace_map;
    let mapped = |path: &str| map.get(Path::new(path)).map(|path| path.as_path());
    assert_eq!(mapped("/mnt/Fast"), Some(Path::new("/srv/n2/fast")));
    assert_eq!(mapped("/mnt/slow.1"), Some(Path::new("/srv/n2/slow")));
    assert_eq!(map.len(), 2);
}

#[test]
fn a_witness_has_no_postgres() {
    let text = &FULL[..FULL.find("[postgres]").expect("a section")];
    let config = valid(&text.replacen("name = \"n1\"", "name = \"w1\"", 1));
    assert!(config.is_witness());
}

#[test]
fn reports_all_missing_keys_together() {
    let problems = problems(read(""));
    let keys: Vec<&str> = problems.iter().map(|problem| problem.key.as_str()).collect();
    assert_eq!(
        keys,
        ["node.name", "node.state_dir", "cluster.name", "cluster.members"]
    );
}

#[test]
fn reports_each_invalid_value_with_source_and_hint() {
    let text = full_with("name = \"n1\"", "name = \"N 1\"").replacen("data_dir = \"/", "data_dir = \"", 1);
    let error = read(&text).expect_err("the configuration is invalid").to_string();
    assert!(
        error.contains("node.toml: node.name = \"N 1\": must be 1 to 40 characters from a-z 0-9 _ -"),
        "{error}"
    );
    assert!(
        error.contains("node.toml: postgres.data_dir = \"var/lib/postgresql/demo\": must be an absolute"),
        "{error}"
    );
    assert!(error.starts_with("2 errors"), "{error}");
}

#[test]
fn rejects_two_repositories_with_one_location() {
    let with = |a: &str, b: &str| {
        format!(
            "{FULL}[[archive.repositories]]\nname = 'a'\n{a}\n[[archive.repositories]]\nname = 'b'\n{b}\n"
        )
    };
    let (directory, bucket) = ("path = '/srv/a'", "s3 = { bucket = 'b', prefix = 'a' }");
    for (a, b) in [(directory, "path = '/srv//a/'"), (bucket, bucket)] {
        assert_rejected(&with(a, b), "archive.repositories", "have the same location");
    }
    valid(&with(directory, "path = '/srv/b'"));
    valid(&with(bucket, "s3 = { bucket = 'b', prefix = 'b' }"));
}

#[test]
fn rejects_unknown_keys_with_a_suggestion() {
    assert_rejected(
        &full_with("state_dir", "statedir"),
        "node.statedir",
        "did you mean node.state_dir?",
    );
    assert_rejected(
        &full_with("[postgres]", "[postgre]"),
        "postgre.data_dir",
        "did you mean postgres.data_dir?",
    );
    assert_rejected(&format!("{FULL}\n[zebra]\n"), "zebra", "docs/config.md");
    assert_rejected(
        &full_with("witness = true", "wittness = true"),
        "cluster.members",
        "did you mean witness?",
    );
    assert_rejected(
        &format!("{FULL}\n[bootstrap]\nsync_standby = 1\n"),
        "bootstrap.sync_standby",
        "bootstrap.sync_standbys",
    );
}

#[test]
fn rejects_malformed_values() {
    assert_rejected(
        &full_with("peer = \"10.0.0.1:7432\"", "peer = \"10.0.0.1\""),
        "cluster.members",
        "host:port",
    );
    assert_rejected(
        &full_with("advertise = \"10.0.0.1:5432\"", "advertise = \"0.0.0.0:5432\""),
        "postgres.advertise",
        "host:port",
    );
    assert_rejected(
        &full_with("advertise = \"10.0.0.1:5432\"", "listen = \"localhost\""),
        "postgres.listen",
        "IP:port",
    );
    assert_rejected(
        &full_with("hba = [\"host all", "hba = [\"allow all"),
        "postgres.hba",
        "pg_hba.conf",
    );
    assert_rejected(
        &full_with("shared_buffers = \"1GB\"", "shared_buffers = [1]"),
        "postgres.parameters",
        "shared_buffers",
    );
    assert_rejected(
        &full_with("shared_buffers", "\"shared buffers\""),
        "postgres.parameters",
        "shared buffers",
    );
    for (map, why) in [
        (r#""/mnt/a" = "b""#, "absolute paths"),
        (r#""mnt" = "/b""#, "absolute paths"),
        (r#""/mnt/a" = "/b/../c""#, "without `..`"),
        (r#""/mnt/a" = "/b", "/mnt/c" = "/b/d""#, "nested"),
    ] {
        let line = format!("hba = []\ntablespace_map = {{ {map} }}");
        assert_rejected(
            &full_with("hba = [\"host all all 10.0.0.0/8 scram-sha-256\"]", &line),
            "postgres.tablespace_map",
            why,
        );
    }
    assert_rejected(
        &full_with("state_dir = \"/var/lib/pgctl\"", "state_dir = 5"),
        "node.state_dir",
        "absolute path",
    );
    assert_rejected(
        &format!("{FULL}\n[log]\nlevel = \"loud\"\n"),
        "log.level",
        "trace",
    );
    assert_rejected(
        &format!("{FULL}\n[log]\nformat = \"xml\"\n"),
        "log.format",
        "json",
    );
    assert_rejected(
        &format!("{FULL}\n[fencing]\nkernel_lease = \"yes\"\n"),
        "fencing.kernel_lease",
        "required",
    );
    assert_rejected(
        &format!("{FULL}\n[http]\nlisten = \"0.0.0.0:0\"\n"),
        "http.listen",
        "IP:port",
    );
    assert_rejected(
        &format!("{FULL}\n[http]\nlisten = \"0.0.0.0:99999\"\n"),
        "http.listen",
        "IP:port",
    );
}

#[test]
fn rejects_conflicting_values() {
    assert_rejected(
        &full_with("name = \"n2\"", "name = \"n1\""),
        "cluster.members",
        "twice",
    );
    assert_rejected(&full_with("10.0.0.2", "10.0.0.1"), "cluster.members", "twice");
    assert_rejected(
        &full_with(
            "7432\" },\n  { name = \"n2\"",
            "7432\", witness = true },\n  { name = \"n2\"",
        ),
        "cluster.members",
        "witness",
    );
    assert_rejected(
        &full_with("advertise = \"10.0.0.1:5432\"", ""),
        "postgres.advertise",
        "missing",
    );
    assert_rejected(
        &full_with("/var/lib/pgctl", "/var/lib/postgresql/demo/raft"),
        "node.state_dir",
        "postgres.data_dir",
    );
    assert_rejected(
        &full_with("/var/lib/postgresql/demo", "/var/lib/pgctl/data"),
        "node.state_dir",
        "postgres.data_dir",
    );
    assert_rejected(
        &format!("{FULL}\n[http]\nlisten = \"127.0.0.1:7432\"\n"),
        "http.listen",
        "peer.listen",
    );
    let no_postgres = &FULL[..FULL.find("[postgres]").expect("a section")];
    assert_rejected(no_postgres, "cluster.members", "no [postgres] section");
    let all_witnesses = no_postgres.replace("7432\" }", "7432\", witness = true }");
    assert_rejected(&all_witnesses, "cluster.members", "are witnesses");
}

#[test]
fn unlisted_node_needs_an_advertised_address() {
    let text = full_with("name = \"n1\"", "name = \"n9\"");
    assert_rejected(&text, "peer.advertise", "missing");
    let loaded = read(&format!("{text}\n[peer]\nadvertise = \"10.0.0.9:7432\"\n")).expect("valid");
    assert!(
        loaded
            .warnings
            .iter()
            .any(|warning| warning.contains("pgctl member add n9")),
        "{:?}",
        loaded.warnings
    );
}

#[test]
fn bootstrap_takes_a_profile_by_name_or_five_numbers() {
    let config = valid(&format!(
        "{FULL}\n[bootstrap]\ntiming = \"lan-fast\"\nsync_mode = \"strict\"\n"
    ));
    assert_eq!(config.bootstrap.timing, TimingProfile::LanFast.timing());
    assert_eq!(config.bootstrap.sync_mode, SyncMode::Strict);
    let config = valid(&format!(
        "{FULL}\n[bootstrap.timing]\nrenew_ms = 400\nlease_ms = 1600\nfence_ms = 200\npromise_ms = 1900\nclock_error_ppm = 500\n"
    ));
    assert_eq!(config.bootstrap.timing.promise_ms, 1900);
}

#[test]
fn reports_violated_timing_constraint_with_numbers() {
    // The other nodes must wait (`promise_ms`) for longer than the primary's lease, which is 2000 ms by default. The
    // message must show the wait after the allowance for clock error.
    let text = format!("{FULL}\n[bootstrap.timing]\npromise_ms = 2000\n");
    assert_rejected(&text, "bootstrap.timing", "1998.001 ms");
    assert_rejected(
        &format!("{FULL}\n[bootstrap]\ntiming = \"fast\"\n"),
        "bootstrap.timing",
        "lan-fast",
    );
}

#[test]
fn reports_every_out_of_range_setting() {
    let problems = problems(read(&format!(
        "{FULL}\n[bootstrap]\nsync_standbys = 0\nslot_budget_bytes = 5\nfailover_pause_ms = -1\n"
    )));
    let keys: Vec<&str> = problems.iter().map(|problem| problem.key.as_str()).collect();
    assert_eq!(
        keys,
        [
            "bootstrap.sync_standbys",
            "bootstrap.slot_budget_bytes",
            "bootstrap.failover_pause_ms"
        ]
    );
}

#[test]
fn the_environment_overrides_the_file() {
    let loaded = read_with(
        FULL,
        &[
            ("PGCTL_NODE__NAME", "n2"),
            ("PGCTL_POSTGRES__HBA", "[\"host all all ::/0 scram-sha-256\"]"),
            ("PGCTL_POSTGRES__PARAMETERS__MAX_CONNECTIONS", "300"),
            ("PGCTL_BOOTSTRAP__SYNC_STANDBYS", "2"),
            ("PGCTL_NODE__NOFAILOVER", "true"),
            ("PGCTL_ENDPOINT", "10.0.0.1:7432"),
            ("HOME", "/home/op"),
        ],
    )
    .unwrap_or_else(|error| panic!("{error}"));
    let config = &loaded.config;
    assert_eq!((config.node.name.as_str(), config.node.nofailover), ("n2", true));
    let postgres = config.postgres.as_ref().expect("a data node");
    assert_eq!(postgres.hba, ["host all all ::/0 scram-sha-256"]);
    assert_eq!(postgres.parameters["max_connections"], "300");
    assert_eq!(postgres.parameters["shared_buffers"], "1GB");
    assert_eq!(config.bootstrap.sync_standbys, 2);
    let dump = loaded.dump();
    assert!(dump.contains("name = \"n2\"  # from PGCTL_NODE__NAME"), "{dump}");
    assert!(
        dump.contains("state_dir = \"/var/lib/pgctl\"  # from node.toml"),
        "{dump}"
    );
    assert!(dump.contains("lease_ms = 2000  # from default"), "{dump}");
}

#[test]
fn reports_invalid_environment_variables_by_name() {
    let problems = problems(read_with(
        FULL,
        &[
            ("PGCTL_NODE__NAEM", "n2"),
            ("PGCTL_HTTP__LISTEN", "here"),
            ("PGCTL_LOG_LEVEL", "info"),
        ],
    ));
    let messages = problems.iter().fold(String::new(), |mut messages, problem| {
        writeln!(messages, "{problem}").expect("a String");
        messages
    });
    assert!(
        messages.contains("PGCTL_NODE__NAEM: node.naem: unrecognized key; did you mean node.name?"),
        "{messages}"
    );
    assert!(
        messages.contains("PGCTL_HTTP__LISTEN: http.listen = \"here\": must be IP:port"),
        "{messages}"
    );
    assert!(messages.contains("PGCTL_LOG__LEVEL"), "{messages}");
}

#[test]
fn rejects_invalid_toml() {
    let error = read("[node\nname = 1").expect_err("the text is not valid TOML");
    assert!(matches!(error, ConfigError::Syntax { .. }));
    assert!(
        error.to_string().contains("node.toml is not valid TOML"),
        "{error}"
    );
}

#[test]
fn missing_file_error_includes_path() {
    let error = load(Path::new("/nonexistent/node.toml"), []).expect_err("the file does not exist");
    assert!(error.to_string().contains("/nonexistent/node.toml"), "{error}");
}

#[test]
fn dump_round_trips() {
    let loaded = read(&format!("{FULL}\n[bootstrap]\ntiming = \"wan\"\n")).expect("valid");
    let mut again = valid(&loaded.dump());
    // The dump spells values differently, and includes the defaults.
    again.shared.clone_from(&loaded.config.shared);
    assert_eq!(again, loaded.config);
}

#[test]
fn a_dump_shows_every_key_that_is_declared() {
    let full = full_with(
        "hba",
        "os_user = \"pg\"\nbin_dir = \"/usr/bin\"\nwal_dir = \"/wal\"\nenvironment_file = \"/env\"\nhba",
    );
    let more = "[rollout]\nrole = \"app\"\n[security]\nsecret_file = \"/key\"\n[http]\ncertificate = \"/crt\"\nkey = \"/key\"\n\
                [address]\nprimary = [\"10.0.0.100/24\"]\ninterface = \"eth0\"\n[archive]\nworkers = 4\n";
    let loaded = read(&format!("{full}\n{more}")).expect("valid");
    // The CA keys cannot be combined with a secret file.
    let pki_keys = ["security.ca", "security.certificate", "security.key"];
    let declared: Vec<String> = keys::all()
        .into_iter()
        .map(|key| key.name)
        .filter(|key| key != "bootstrap.timing" && !pki_keys.contains(&key.as_str()))
        .collect();
    let dumped: Vec<String> = dump::effective(&loaded.config)
        .into_iter()
        .map(|(key, _)| key)
        .collect();
    assert_eq!(dumped, declared);
}

/// Checks that `docs/config.md` matches the table of keys. With `PGCTL_BLESS` set, it regenerates the file first.
#[test]
fn reference() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/config.md");
    let page = reference::page();
    if std::env::var_os("PGCTL_BLESS").is_some() {
        std::fs::write(&path, &page).expect("docs/ can be written");
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == page,
        "docs/config.md is out of date; regenerate it with PGCTL_BLESS=1"
    );
}

#[test]
fn values_may_have_units() {
    let more = "[node.tags]\ndelay = \"30m\"\n[fencing]\nwatchdog_timeout_s = \"2s\"\n\
        [[hooks.run]]\non = [\"promotion\"]\ncommand = [\"/x\"]\ntimeout_s = \"2min\"\n";
    let environment = [("PGCTL_BOOTSTRAP__MAX_LAG_BYTES", "16MB")];
    let config = read_with(&format!("{FULL}{more}"), &environment)
        .expect("valid")
        .config;
    assert_eq!(config.node.tags["delay"], "30min");
    assert_eq!(config.fencing.watchdog_timeout_s, 2);
    assert_eq!(config.hooks[0].timeout.as_secs(), 120);
    assert_eq!(config.bootstrap.max_lag_bytes, 16 << 20);
}

//! Tests of the conversion of Patroni's configuration.

use super::super::document::read;
use super::{ImportError, Imported, Value};

fn import(documents: Vec<Value>, dynamic: Option<Value>) -> Result<Imported, ImportError> {
    super::import(
        documents
            .into_iter()
            .map(|it| ("/etc/patroni.yml".into(), it))
            .collect(),
        dynamic,
    )
}

const N1: &str = "
scope: main
namespace: /service/
name: N1.example
restapi:
  listen: 0.0.0.0:8008
  connect_address: 10.0.0.1:8008
etcd3:
  hosts: 10.0.0.7:2379
bootstrap:
  dcs:
    ttl: 30
    synchronous_mode: quorum
    maximum_lag_on_failover: 1048576
    postgresql:
      use_pg_rewind: true
      parameters: {max_connections: 200, hot_standby: 'on', work_mem: 16MB}
      pg_hba:
      - host all all 10.0.0.0/24 scram-sha-256
  initdb: [data-checksums]
postgresql:
  listen: 127.0.0.1,10.0.0.1:5432
  connect_address: 10.0.0.1:5432
  data_dir: /var/lib/postgresql/15/main
  authentication:
    superuser: {username: admin, password: hunter2}
  parameters:
    unix_socket_directories: /run/postgresql
    shared_buffers: 2GB
tags:
  nofailover: false
  noloadbalance: true
  clonefrom: false
watchdog: {mode: automatic, device: /dev/watchdog1}
";

/// Imports a cluster of two nodes: `N1`, and a copy of it with another name and address.
fn imported() -> Imported {
    let second = N1.replace("N1.example", "n2").replace("10.0.0.1:", "10.0.0.2:");
    let documents = [N1, &second].map(|text| read(text).expect("YAML"));
    import(documents.to_vec(), None).expect("both files should be imported")
}

#[test]
fn node_files_preserve_patroni_settings() {
    let imported = imported();
    let names: Vec<&str> = imported.files.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["n1-example.toml", "n2.toml", "settings.sh"]);
    let file: toml::Table = imported.files[0].1.parse().expect("TOML");
    let at = |section: &str, key: &str| file[section][key].clone();
    assert_eq!(at("cluster", "name").as_str(), Some("main"));
    assert_eq!(at("cluster", "members").as_array().map(Vec::len), Some(2));
    assert_eq!(at("postgres", "listen").as_str(), Some("0.0.0.0:5432"));
    assert_eq!(at("postgres", "superuser").as_str(), Some("admin"));
    assert_eq!(
        at("postgres", "parameters")["shared_buffers"].as_str(),
        Some("2GB")
    );
    assert_eq!(at("postgres", "adopt_running").as_bool(), Some(true));
    assert_eq!(at("node", "tags")["noloadbalance"].as_str(), Some("true"));
    assert_eq!(at("bootstrap", "sync_mode").as_str(), Some("quorum"));
    assert_eq!(at("fencing", "watchdog_device").as_str(), Some("/dev/watchdog1"));
    let settings = &imported.files[2].1;
    assert!(settings.contains("'postgres.max_connections=200'"), "{settings}");
    assert!(settings.contains("'postgres.hba=host all all 10.0.0.0/24 scram-sha-256'"));
    assert!(!settings.contains("hot_standby"));
}

#[test]
fn separate_config_dir_requires_server_stop() {
    let text = N1.replace(
        "  data_dir:",
        "  config_dir: /etc/postgresql/15/main\n  data_dir:",
    );
    let imported = import(vec![read(&text).expect("YAML")], None).expect("the file should be imported");
    let file = &imported.files[0].1;
    assert!(
        !file.contains("adopt_running") && file.contains("stop PostgreSQL"),
        "{file}"
    );
}

#[test]
fn lists_skipped_settings_with_reasons_and_no_secrets() {
    let not_imported = imported().left_out;
    for message in ["etcd3: ", "bootstrap.dcs.ttl: ", "two nodes have no majority"] {
        assert!(
            not_imported.iter().any(|line| line.starts_with(message)),
            "{message}: {not_imported:?}"
        );
    }
    assert!(!format!("{not_imported:?}").contains("hunter2"));
}

#[test]
fn rejects_non_patroni_files() {
    assert!(read("- a\n- b").is_err());
    assert!(read("a: [").is_err());
    let nameless = read("scope: main").expect("YAML");
    assert!(import(vec![nameless], None).is_err());
}

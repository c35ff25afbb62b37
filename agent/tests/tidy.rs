//! Enforces project rules: the allowed dependencies between modules, and a file length limit.

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the workspace")
        .to_owned()
}

fn sources(subdir: &str) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    let mut pending = vec![root().join(subdir)];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display())) {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                pending.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let text = fs::read_to_string(&path).expect("readable");
                found.push((path, text));
            }
        }
    }
    assert!(!found.is_empty(), "no sources below {subdir}");
    found
}

/// The maximum length of a source file. A longer file should be split into modules.
const LINES_MAX: usize = 600;

#[test]
fn no_file_is_too_long() {
    for subdir in [
        "agent",
        "bench",
        "ctl/ddl",
        "ctl/src",
        "libs",
        "proto/src",
        "tests",
    ] {
        for (path, text) in sources(subdir) {
            let lines = text.lines().count();
            assert!(
                lines <= LINES_MAX,
                "{} has {lines} lines, {LINES_MAX} are allowed",
                path.display()
            );
        }
    }
}

/// The compiler keeps the adapter crates from using the driver. This keeps them from using each other.
#[test]
fn adapter_crates_depend_only_on_the_ports() {
    let adapters = ["api", "archive", "consensus", "fencing", "postgres", "rollout"];
    for adapter in adapters {
        let path = root().join("agent").join(adapter).join("Cargo.toml");
        let manifest = fs::read_to_string(path).expect("a manifest");
        for other in adapters {
            let dependency = format!("agent-{other}.workspace");
            assert!(!manifest.contains(&dependency), "{adapter} depends on {other}");
        }
    }
}

/// Changing a decision must rebuild nothing but the agent's loops.
#[test]
fn only_the_agent_depends_on_the_decisions() {
    let read = |dir: &str| fs::read_to_string(root().join(dir).join("Cargo.toml")).expect("a manifest");
    let workspace: toml::Table = read("").parse().expect("valid TOML");
    let members = workspace["workspace"]["members"].as_array().expect("a list");
    let members = members.iter().filter_map(toml::Value::as_str);
    let dependents: Vec<&str> = members
        .filter(|dir| read(dir).contains("agent-decide.workspace"))
        .collect();
    assert_eq!(dependents, ["agent"]);
}

#[test]
fn nothing_under_agent_is_linked_into_pgctl() {
    let read = |dir: &Path| -> toml::Table {
        let text = fs::read_to_string(dir.join("Cargo.toml")).expect("a manifest");
        text.parse().expect("valid TOML")
    };
    let workspace = read(&root());
    // Collect the workspace crates that `pgctl` depends on, directly or indirectly.
    let mut linked = vec!["ctl"];
    let mut next = 0;
    while let Some(dir) = linked.get(next) {
        let manifest = read(&root().join(dir));
        let dependencies = manifest.get("dependencies").and_then(toml::Value::as_table);
        for (name, dependency) in dependencies.into_iter().flatten() {
            assert!(
                dependency.get("path").is_none(),
                "{name} must be a workspace dependency"
            );
            let declared = workspace["workspace"]["dependencies"].get(name);
            let path = declared.and_then(|it| it.get("path")?.as_str());
            linked.extend(path.filter(|path| !linked.contains(path)));
        }
        next += 1;
    }
    assert!(linked.contains(&"libs/core"), "{linked:?}");
    assert!(!linked.iter().any(|dir| dir.starts_with("agent")), "{linked:?}");
}

#[test]
fn modules_of_the_agent_are_layered() {
    // Each module is listed with the crates and modules that it must not use.
    let forbidden = [
        (
            "probes",
            "agent_consensus agent_api agent_fencing crate::driver crate::lease crate::app",
        ),
        (
            "lease",
            "agent_consensus agent_api agent_postgres crate::driver crate::app",
        ),
        (
            "driver",
            "agent_api agent_rollout crate::app agent_config agent_upgrade",
        ),
    ];
    for (module, others) in forbidden {
        for (path, text) in sources(&format!("agent/src/{module}")) {
            for other in others.split(' ') {
                assert!(
                    !text.contains(&format!("{other}::")),
                    "{} uses {other}",
                    path.display()
                );
            }
        }
    }
}

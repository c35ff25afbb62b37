//! What agents of commit 0b0d566 can read. They share logs, snapshots and messages with today's until the feature level rises, and
//! refuse settings and commands that they do not know.
//!
//! `released/0b0d566.txt` lists every field and variant that the core's serialized types had in that commit. It was made by this
//! test from that commit's sources: `PGCTL_TEST_SHAPES_OF=<its agent/core/src> cargo test -p agent-core --test released`.

use agent_core::cluster::{Cause, ClusterState, Command, EpochChange, Release, SyncRule};
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_core::pg::TimelineId;
use agent_core::time::WallTime;
use agent_core::view::FenceReceipt;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const RELEASED: &str = include_str!("released/0b0d566.txt");

/// Variants that only a feature level above 0 allows to be written, and where that is seen to.
const LATER_VARIANTS: [&str; 17] = [
    // The command that raises it, proposed when every agent has said that it understands it.
    "Command::RaiseLevel",
    // From level 2 on: the services of upgrades ask for it.
    "Command::AdmitClients",
    "Cause::Adoption",
    "Command::PlanSwitchover",
    "Command::Restart",
    "Command::Site",
    "Command::Upgrade",
    "Command::TagMember",
    "Command::ChangeAccess",
    "Command::ChangeSecrets",
    "Command::Present",
    // From level 3 on: the poolers' task and the API check the level.
    "Command::RecordPoolerPause",
    "Command::RecordPoolerResume",
    "Command::CancelSwitchover",
    "Command::Procedure",
    "Command::Inherit",
    // Never stored or sent: the settings hold a profile's numbers.
    "TimingProfile::LanFastest",
];

/// Fields that are written at level 0 as well. They stand in reports alone, of which older agents ignore what they do not know, and
/// nobody needs them of an older agent.
const ALWAYS_WRITTEN: [&str; 4] = [
    // How an agent says that it understands more.
    "NodeReport.level",
    // For people alone.
    "NodeReport.open_port",
    "ArchiveReport.damaged",
    // Makes a server that was promoted by hand known earlier; without it, its next checkpoint does.
    "ControlFile.min_recovery_timeline",
];

/// A field or variant of a serialized type, and the attributes of serde that it has.
type Shapes = BTreeMap<String, String>;

/// Of all serialized types in `folder`: `Type.field`, `Type::Variant` and `Type::Variant.field`. Reads what rustfmt writes.
fn shapes_of(folder: &Path) -> Shapes {
    let mut shapes = Shapes::new();
    for path in sources(folder) {
        let text = fs::read_to_string(&path).expect("readable");
        let (mut item, mut variant, mut attributes) = (None::<(String, bool)>, String::new(), String::new());
        // Of an attribute that goes over several lines.
        let mut open = false;
        for line in text.lines() {
            let indent = line.len() - line.trim_start().len();
            let line = line.trim();
            if open || line.starts_with("#[") {
                attributes.push_str(line);
                open = !line.ends_with(']');
                continue;
            }
            if line.starts_with("//") || line.is_empty() {
                continue;
            }
            match &item {
                None if indent == 0 => {
                    let derives = std::mem::take(&mut attributes);
                    let words: Vec<&str> = line.split([' ', '<', '(', ';']).collect();
                    let kind = words.iter().position(|word| matches!(*word, "struct" | "enum"));
                    if let (Some(kind), true, true) =
                        (kind, derives.contains("Serialize"), line.ends_with('{'))
                    {
                        item = Some((words[kind + 1].to_owned(), words[kind] == "enum"));
                        variant.clear();
                    }
                }
                None => attributes.clear(),
                Some(_) if indent == 0 => item = None,
                Some((name, is_enum)) => {
                    let attributes = std::mem::take(&mut attributes);
                    let word = line.trim_start_matches("pub ").trim_start_matches("pub(super) ");
                    let word: String = word
                        .chars()
                        .take_while(|c| c.is_alphanumeric() || *c == '_')
                        .collect();
                    match (is_enum, indent) {
                        (_, _) if word.is_empty() => {}
                        (false, 4) => drop(shapes.insert(format!("{name}.{word}"), attributes)),
                        (true, 4) => {
                            variant = format!("{name}::{word}");
                            shapes.insert(variant.clone(), attributes);
                            // Short ones stand on one line.
                            let fields = line.split_once('{').map_or("", |(_, fields)| fields);
                            for field in fields.split(',').filter_map(|field| field.split_once(": ")) {
                                shapes.insert(format!("{variant}.{}", field.0.trim()), String::new());
                            }
                        }
                        (true, 8) => drop(shapes.insert(format!("{variant}.{word}"), attributes)),
                        _ => {}
                    }
                }
            }
        }
    }
    shapes
}

fn sources(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let mut found = Vec::new();
    for entry in entries {
        let path = entry.expect("an entry").path();
        if path.ends_with("decide") {
            // Decisions stay in the agent that has made them.
        } else if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}

#[test]
fn whatever_is_new_is_left_out_where_older_agents_read() {
    if let Some(folder) = std::env::var_os("PGCTL_TEST_SHAPES_OF") {
        let shapes: Vec<String> = shapes_of(Path::new(&folder)).into_keys().collect();
        let into = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/0b0d566.txt");
        fs::write(into, shapes.join("\n") + "\n").expect("written");
        return;
    }
    let released: BTreeSet<&str> = RELEASED.lines().collect();
    assert!(released.len() > 300, "only {} names", released.len());
    let now = shapes_of(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let gone: Vec<&&str> = released.iter().filter(|name| !now.contains_key(**name)).collect();
    assert!(
        gone.is_empty(),
        "older agents write these, and need them: {gone:?}"
    );
    let types: BTreeSet<&str> = released.iter().map(|name| type_of(name)).collect();
    for (name, attributes) in &now {
        // Types that are new are only reached through something that is.
        if released.contains(name.as_str()) || !types.contains(type_of(name)) {
            continue;
        }
        let owner = name.rsplit_once('.').map(|(owner, _)| owner);
        let is_field = owner.is_some();
        let in_a_later_variant = owner.is_some_and(|owner| LATER_VARIANTS.contains(&owner));
        let listed = LATER_VARIANTS.contains(&name.as_str()) || ALWAYS_WRITTEN.contains(&name.as_str());
        let left_out = attributes.contains("default") && attributes.contains("skip_serializing_if");
        assert!(
            listed || in_a_later_variant || (is_field && left_out),
            "{name} is not known to agents of commit 0b0d566. A field: #[serde(default, skip_serializing_if = ...)], and \
             nothing else than the default where ClusterState::level is 0. A variant: see that it is written from a new \
             FEATURE_LEVEL on only, and list it here"
        );
    }
}

#[test]
fn no_field_or_variant_of_869b924_is_removed() {
    let now = shapes_of(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"));
    let released = include_str!("released/869b924.txt").lines();
    let removed: Vec<&str> = released.filter(|name| !now.contains_key(*name)).collect();
    assert!(removed.is_empty(), "released agents write {removed:?}");
}

fn type_of(name: &str) -> &str {
    name.split(['.', ':']).next().unwrap_or_default()
}

/// Every name of a field in `value`.
fn keys(value: &serde_json::Value, into: &mut BTreeSet<String>) {
    match value {
        serde_json::Value::Object(fields) => {
            for (key, value) in fields {
                into.insert(key.clone());
                keys(value, into);
            }
        }
        serde_json::Value::Array(values) => values.iter().for_each(|value| keys(value, into)),
        _ => {}
    }
}

#[test]
fn a_grant_at_level_0_says_nothing_that_older_agents_would_drop() {
    let data = Some(DataId(7));
    let release = Release {
        data,
        newest_timeline: Some(TimelineId(9)),
        ..Release::default()
    };
    let change = EpochChange {
        from: Epoch(0),
        to: NodeId(1),
        cause: Cause::Creation,
        why: String::new(),
        released: BTreeMap::from([(NodeId(1), release)]),
        receipt: Some(FenceReceipt {
            epoch: Epoch(0),
            node: NodeId(1),
            incarnation: 1,
            clean_end: None,
            data,
        }),
        sync: SyncRule {
            epoch: Epoch(1),
            primary: NodeId(1),
            k: 0,
            members: BTreeSet::new(),
            data: BTreeMap::new(),
        },
        may_lose_bytes: None,
        at: WallTime(0),
        decided: None,
    };
    let written = |level: u64| {
        let state = ClusterState {
            level,
            ..ClusterState::default()
        };
        let command = Command::ChangeEpoch(Box::new(change.clone().decided_in(&state, &[])));
        let mut found = BTreeSet::new();
        keys(&serde_json::to_value(command).expect("plain data"), &mut found);
        // The tag, and the numbers of nodes.
        found.retain(|key| key != "do" && key.parse::<u64>().is_err());
        found
    };
    let released: BTreeSet<&str> = RELEASED
        .lines()
        .filter(|name| ["EpochChange", "Release", "FenceReceipt", "SyncRule"].contains(&type_of(name)))
        .filter_map(|name| Some(name.rsplit_once('.')?.1))
        .collect();
    let unknown = |level| -> Vec<String> {
        let written = written(level);
        written
            .into_iter()
            .filter(|key| !released.contains(key.as_str()))
            .collect()
    };
    assert_eq!(unknown(0), [""; 0]);
    assert!(unknown(1).contains(&"data".to_owned()), "{:?}", unknown(1));
}

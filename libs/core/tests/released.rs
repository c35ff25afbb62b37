//! Checks that agents of released versions can read the serialized types.
//!
//! Older agents share Raft logs, snapshots and messages with current ones until the feature level (the protocol version
//! that all agents understand) rises. They reject unknown settings and commands.
//!
//! `released/COMMIT.txt` lists every field and variant that the core's serialized types had in a release. The tests
//! extract the same list from the current source text and compare the two. Nothing may be removed, and an addition must
//! not be written at a feature level that an older agent supports.

use agent_core::cluster::{Cause, ClusterState, Command, EpochChange, FEATURE_LEVEL, Release, SyncRule};
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_core::time::WallTime;
use agent_core::view::FenceReceipt;
use pg_formats::TimelineId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The fields and variants of the release at feature level 0.
const LEVEL_0_RELEASE: &str = include_str!("released/0b0d566.txt");

/// Variants that are written only above feature level 0. The comments name the code that enforces this.
const LATER_VARIANTS: [&str; 27] = [
    // Raises the level. Proposed only when every agent has reported that it supports the new level.
    "Command::RaiseLevel",
    // From level 6 on: planning and applying it check the level.
    "Command::Leave",
    // From level 2 on: the upgrade services check the level.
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
    // From level 4 on: `ClusterState::stop_reason_command` checks the level.
    "Command::RecordStop",
    "Command::RecordRepository",
    // From level 4 on: `Findings::publish` checks the level.
    "DutyChange::Compared",
    // Only in a cluster of one agent, whose level it raises to 4.
    "Command::Import",
    // From level 4 on: a recovery raises the level.
    "Cause::Recovery",
    // From level 5 on: `ClusterState::record_slots_command` checks the level.
    "Command::RecordSlots",
    // From level 6 on: only then is a change recorded.
    "Command::EndChange",
    // From level 6 on: `ClusterState::expiration_command` checks the level.
    "Command::ExpirePause",
    // From level 6 on: `with_recorded_cause` in the coordinator checks the level.
    "Cause::Start",
    // Never stored or sent: the settings hold a profile's numbers.
    "TimingProfile::LanFastest",
];

/// Fields that are also written at level 0. They occur only in reports, where older agents ignore unknown fields, and
/// nothing requires them from an older agent.
const ALWAYS_WRITTEN: [&str; 4] = [
    // Announces that an agent supports a higher level.
    "NodeReport.level",
    // Only displayed to users.
    "NodeReport.open_port",
    "ArchiveReport.damaged",
    // Reveals a manual promotion early. Without it, the server's next checkpoint does.
    "ControlFile.min_recovery_timeline",
];

/// The fields and variants of the latest release, whose feature level is `FROZEN_LEVEL`.
const FROZEN: &str = include_str!("released/a3a83a81.txt");
/// The feature level of the latest release.
const FROZEN_LEVEL: u64 = 5;

/// A field or variant of a serialized type.
#[derive(Clone)]
struct Shape {
    attributes: String,
    declaration: String,
}

impl Shape {
    fn is_omitted_by_default(&self) -> bool {
        let is_never_written = self.attributes.contains("serde(skip)");
        is_never_written
            || (self.attributes.contains("default") && self.attributes.contains("skip_serializing_if"))
    }
}

/// The fields and variants by qualified name, such as `Type.field` or `Type::Variant`.
type Shapes = BTreeMap<String, Shape>;

/// Returns the name that a type has in the released lists. Type names are not serialized, so they may change; each line
/// of `renamed_types.txt` has a released name and the current one.
fn released_name(current: &str) -> &str {
    let mut renamed = include_str!("renamed_types.txt")
        .lines()
        .filter_map(|line| line.split_once(' '));
    renamed
        .find(|(_, name)| *name == current)
        .map_or(current, |(released, _)| released)
}

/// Returns the name that a field or variant has in the released lists: the one that `#[serde(rename = "...")]` pins, or
/// else its Rust name. `kebab_case` is set for a variant that is serialized in kebab case, but listed in Pascal case.
fn listed_name(rust_name: &str, attributes: &str, kebab_case: bool) -> String {
    let pinned = attributes
        .split_once("rename = \"")
        .and_then(|(_, rest)| rest.split_once('"'));
    match pinned {
        None => rust_name.to_owned(),
        Some((name, _)) if kebab_case => {
            assert!(
                !name.contains(char::is_uppercase),
                "{rust_name} is pinned to {name:?}, which is not in kebab case"
            );
            name.split('-')
                .map(|word| word[..1].to_uppercase() + &word[1..])
                .collect()
        }
        Some((name, _)) => name.to_owned(),
    }
}

#[test]
fn pinned_names_replace_rust_names() {
    for (rust_name, attributes, kebab_case, listed) in [
        ("jobs", "#[serde(default)]", false, "jobs"),
        (
            "jobs",
            "#[serde(rename = \"duties\")]#[serde(default)]",
            false,
            "duties",
        ),
        (
            "OpenClientGate",
            "#[serde(rename = \"open-gate\")]",
            true,
            "OpenGate",
        ),
        ("Request", "#[serde(rename = \"Order\")]", false, "Order"),
        // Without `rename_all`, a lowercase name is a different format.
        ("Request", "#[serde(rename = \"order\")]", false, "order"),
    ] {
        assert_eq!(listed_name(rust_name, attributes, kebab_case), listed);
    }
}

/// Collects `Type.field`, `Type::Variant` and `Type::Variant.field` for all serialized types in `dirs`. Relies on
/// rustfmt's layout.
fn shapes_of(dirs: &[PathBuf]) -> Shapes {
    let mut shapes = Shapes::new();
    for path in dirs.iter().flat_map(|dir| sources(dir)) {
        let text = fs::read_to_string(&path).expect("readable");
        // `current_type` is the serialized type being read: its released name, and whether it is an enum.
        // `variant` is the latest enum variant, and `attributes` collects the attributes of the next declaration.
        let (mut current_type, mut variant, mut attributes) =
            (None::<(String, bool)>, String::new(), String::new());
        // Whether a multi-line attribute is still open.
        let mut in_attribute = false;
        let mut kebab_case = false;
        for line in text.lines() {
            let indent = line.len() - line.trim_start().len();
            let line = line.trim();
            if in_attribute || line.starts_with("#[") {
                attributes.push_str(line);
                in_attribute = !line.ends_with(']');
                continue;
            }
            if line.starts_with("//") || line.is_empty() {
                continue;
            }
            match &current_type {
                // Outside a serialized type, look for the start of one.
                None if indent == 0 => {
                    let derives = std::mem::take(&mut attributes);
                    let words: Vec<&str> = line.split([' ', '<', '(', ';']).collect();
                    let keyword_index = words.iter().position(|word| matches!(*word, "struct" | "enum"));
                    if let (Some(keyword_index), true, true) =
                        (keyword_index, derives.contains("Serialize"), line.ends_with('{'))
                    {
                        current_type = Some((
                            released_name(words[keyword_index + 1]).to_owned(),
                            words[keyword_index] == "enum",
                        ));
                        variant.clear();
                        kebab_case = derives.contains("rename_all = \"kebab-case\"");
                    }
                }
                // Skip the indented lines of any other item.
                None => attributes.clear(),
                // The type's closing brace.
                Some(_) if indent == 0 => current_type = None,
                // Inside the type, a line declares a field or a variant, and starts with its name.
                Some((name, is_enum)) => {
                    let shape = Shape {
                        attributes: std::mem::take(&mut attributes),
                        declaration: line.to_owned(),
                    };
                    let member_name = line.trim_start_matches("pub ").trim_start_matches("pub(super) ");
                    let member_name: String = member_name
                        .chars()
                        .take_while(|c| c.is_alphanumeric() || *c == '_')
                        .collect();
                    let member_name = listed_name(
                        &member_name,
                        &shape.attributes,
                        kebab_case && *is_enum && indent == 4,
                    );
                    // Struct fields and enum variants are indented by 4 columns, and the fields of a variant by 8.
                    match (is_enum, indent) {
                        (_, _) if member_name.is_empty() => {}
                        (false, 4) => drop(shapes.insert(format!("{name}.{member_name}"), shape)),
                        (true, 4) => {
                            variant = format!("{name}::{member_name}");
                            shapes.insert(variant.clone(), shape);
                            // A short variant has its fields on the same line.
                            let fields = line.split_once('{').map_or("", |(_, fields)| fields);
                            for field in fields.split(',').filter_map(|field| field.split_once(": ")) {
                                let shape = Shape {
                                    attributes: String::new(),
                                    declaration: format!("{}: {}", field.0, field.1),
                                };
                                shapes.insert(format!("{variant}.{}", field.0.trim()), shape);
                            }
                        }
                        (true, 8) => drop(shapes.insert(format!("{variant}.{member_name}"), shape)),
                        _ => {}
                    }
                }
            }
        }
    }
    shapes
}

fn sources(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut found = Vec::new();
    for entry in entries {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}

/// Collects the serialized types of the core, and of the crates whose types it contains.
fn current_shapes() -> Shapes {
    let core = Path::new(env!("CARGO_MANIFEST_DIR"));
    shapes_of(&["src", "../pg-formats/src", "../redact/src"].map(|dir| core.join(dir)))
}

#[test]
#[ignore = "writes a fixture"]
fn write_the_list_of_this_commit() {
    let path = std::env::var_os("PGCTL_TEST_FIXTURES").expect("PGCTL_TEST_FIXTURES names the file");
    assert!(!Path::new(&path).exists(), "a released list is never rewritten");
    let names: Vec<String> = current_shapes().into_keys().collect();
    fs::write(path, names.join("\n") + "\n").expect("written");
}

#[test]
fn new_fields_are_hidden_from_older_agents() {
    let released: BTreeSet<&str> = LEVEL_0_RELEASE.lines().collect();
    assert!(released.len() > 300, "only {} names", released.len());
    let current = current_shapes();
    let removed: Vec<&&str> = released
        .iter()
        .filter(|name| !current.contains_key(**name))
        .collect();
    assert!(
        removed.is_empty(),
        "released fields or variants were removed, but older agents need them: {removed:?}"
    );
    let types: BTreeSet<&str> = released.iter().map(|name| type_of(name)).collect();
    for (name, shape) in &current {
        // A new type is reachable only through a new field or variant.
        if released.contains(name.as_str()) || !types.contains(type_of(name)) {
            continue;
        }
        let owner = name.rsplit_once('.').map(|(owner, _)| owner);
        // The owner is the type or variant that a field belongs to. A variant has none.
        let is_field = owner.is_some();
        let in_a_later_variant = owner.is_some_and(|owner| LATER_VARIANTS.contains(&owner));
        // An addition to an existing type must be a listed exception, or a field that is omitted by default.
        let listed = LATER_VARIANTS.contains(&name.as_str()) || ALWAYS_WRITTEN.contains(&name.as_str());
        let omitted_by_default = shape.is_omitted_by_default();
        assert!(
            listed || in_a_later_variant || (is_field && omitted_by_default),
            "{name} is not known to agents of commit 0b0d566. A field: #[serde(default, skip_serializing_if = ...)], and \
             nothing else than the default where ClusterState::level is 0. A variant: see that it is written from a new \
             FEATURE_LEVEL on only, and list it here"
        );
    }
}

#[test]
fn no_released_field_or_variant_is_removed() {
    let current = current_shapes();
    let released = [
        include_str!("released/869b924.txt"),
        include_str!("released/48344fd7.txt"),
        include_str!("released/c126b319.txt"),
        FROZEN,
    ];
    let released = released.into_iter().flat_map(str::lines);
    let removed: Vec<&str> = released.filter(|name| !current.contains_key(*name)).collect();
    assert!(removed.is_empty(), "released agents write {removed:?}");
}

/// The types that a Raft log entry or a snapshot can contain.
fn replicated_types(shapes: &Shapes) -> BTreeSet<&str> {
    let serialized: BTreeSet<&str> = shapes.keys().map(|name| type_of(name)).collect();
    let mut found = BTreeSet::new();
    let mut pending = vec!["ClusterState", "Command"];
    while let Some(next) = pending.pop() {
        if !found.insert(next) {
            continue;
        }
        for (_, shape) in shapes.iter().filter(|(name, _)| type_of(name) == next) {
            // The first word is the name of the field or variant.
            let words = shape
                .declaration
                .trim()
                .split(|c: char| !c.is_alphanumeric())
                .skip(1);
            pending.extend(words.map(released_name).filter(|word| serialized.contains(word)));
        }
    }
    found
}

/// The additions to replicated types that agents of the latest release would reject or drop, if this code had `level`.
fn incompatible_additions(shapes: &Shapes, level: u64) -> Vec<&str> {
    let released_names: BTreeSet<&str> = FROZEN.lines().collect();
    let released_types: BTreeSet<&str> = released_names.iter().map(|name| type_of(name)).collect();
    let replicated = replicated_types(shapes);
    // Without a new level, every addition is incompatible. With one, a new field of a released type or variant still
    // is, unless it is omitted while it has its default value.
    let is_incompatible = |name: &str, shape: &Shape| {
        let owner = name.rsplit_once('.').map(|(owner, _)| owner);
        let extends_released =
            owner.is_some_and(|owner| released_names.contains(owner) || released_types.contains(owner));
        level <= FROZEN_LEVEL || (extends_released && !shape.is_omitted_by_default())
    };
    shapes
        .iter()
        .filter(|(name, _)| !released_names.contains(name.as_str()) && replicated.contains(type_of(name)))
        .filter(|(name, shape)| is_incompatible(name, shape))
        .map(|(name, _)| name.as_str())
        .collect()
}

#[test]
fn new_replicated_state_has_a_new_feature_level() {
    let shapes = current_shapes();
    let added = incompatible_additions(&shapes, FEATURE_LEVEL);
    assert!(
        added.is_empty(),
        "feature level {FROZEN_LEVEL} is released without {added:?}. Raise FEATURE_LEVEL, write these only from the new \
         level on, and give each new field #[serde(default, skip_serializing_if = ...)]"
    );
}

#[test]
fn additions_to_replicated_types_are_detected() {
    let mut released = current_shapes();
    released.retain(|name, _| FROZEN.lines().any(|line| line == name));
    let omitted = "#[serde(default, skip_serializing_if = \"is_zero\")]";
    // Whether the addition is accepted without and with a new level.
    for (name, attributes, accepted) in [
        ("ClusterState.added", omitted, [false, true]),
        ("ClusterState.added", "", [false, false]),
        ("ProcedureRecord.added", "#[serde(default)]", [false, false]),
        ("FenceReceipt.added", omitted, [false, true]),
        ("Command::Added", "", [false, true]),
        ("Command::Inherit.added", "", [false, false]),
        ("NodeReport.added", omitted, [true, true]),
    ] {
        let mut shapes = released.clone();
        let shape = Shape {
            attributes: attributes.to_owned(),
            declaration: String::new(),
        };
        shapes.insert(name.to_owned(), shape);
        let found =
            [FROZEN_LEVEL, FROZEN_LEVEL + 1].map(|level| incompatible_additions(&shapes, level).is_empty());
        assert_eq!(found, accepted, "{name} {attributes}");
    }
}

/// Returns the type in a name such as `Type.field` or `Type::Variant`.
fn type_of(name: &str) -> &str {
    name.split(['.', ':']).next().unwrap_or_default()
}

/// Collects all object keys in `value`, recursively.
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

/// A grant (`ChangeEpoch`) is the log entry that names a new primary. This one sets fields that were added later, such
/// as `data`, which must be omitted at level 0.
#[test]
fn level_0_grant_has_only_released_fields() {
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
        // This field is unrelated to software releases: it lists the nodes that have given up the old epoch.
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
    // Returns the JSON keys of the grant as it is written at this feature level.
    let written = |level: u64| {
        let state = ClusterState {
            level,
            ..ClusterState::default()
        };
        // `with_gate_decision` prepares the grant for proposal in `state`, here without any check results.
        let command = Command::ChangeEpoch(Box::new(change.clone().with_gate_decision(&state, &[])));
        let mut found = BTreeSet::new();
        keys(
            &serde_json::to_value(command).expect("serialize the command"),
            &mut found,
        );
        // Ignore the enum tag and node IDs.
        found.retain(|key| key != "do" && key.parse::<u64>().is_err());
        found
    };
    let level_0_fields: BTreeSet<&str> = LEVEL_0_RELEASE
        .lines()
        .filter(|name| ["EpochChange", "Release", "FenceReceipt", "SyncRule"].contains(&type_of(name)))
        .filter_map(|name| Some(name.rsplit_once('.')?.1))
        .collect();
    let unreleased_keys = |level| -> Vec<String> {
        let written = written(level);
        written
            .into_iter()
            .filter(|key| !level_0_fields.contains(key.as_str()))
            .collect()
    };
    // Level 0 writes no key that older agents do not know. Level 1 does, which shows that the test detects one.
    assert_eq!(unreleased_keys(0), [""; 0]);
    assert!(
        unreleased_keys(1).contains(&"data".to_owned()),
        "{:?}",
        unreleased_keys(1)
    );
}

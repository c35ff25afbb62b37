//! Reads, validates and changes cluster settings by name, for `pgctl config`.
//!
//! The lease timing (how long a primary may act without a renewal) must satisfy several constraints, some of which
//! involve the watchdog, a device that resets a machine whose agent hangs. In a `TimingCheck`, `rule` states one
//! constraint, `arithmetic` shows its calculation, and `holds` says whether it is satisfied.

use super::{assessment, errors};
use agent_core::cluster::RedactedSettings;
use agent_core::cluster::{AssignError, ClusterState, SETTING_KEYS, Settings};
use agent_core::timing::{Timing, TimingCheck};
use agent_core::view::ClusterView;
use agent_health::describe_fault_tolerance;
use agent_ports::suggest::closest_match;
use agent_ports::{Consensus, LocalServerControl, Overview};
use proto::control as wire;
use redact::KEEP_SECRETS;
use std::collections::BTreeMap;
use tonic::Status;

/// Lists all settings with their defaults and allowed values: first pgctl's own, then the PostgreSQL parameters.
/// `RedactedSettings::show` replaces each secret with a placeholder.
pub(super) fn to_proto(state: &ClusterState, settings: &Settings) -> wire::Settings {
    let redacted = RedactedSettings::from_state(state);
    let defaults = Settings::default();
    let rows = SETTING_KEYS.iter().map(|key| wire::Setting {
        key: key.name.to_owned(),
        value: redacted.show(settings.version, key.name, &key.value(settings)),
        default: key.value(&defaults),
        allowed: key.allowed.to_owned(),
        doc: key.doc.to_owned(),
    });
    let postgres_parameters = settings.postgres.named().map(|(key, value)| wire::Setting {
        value: redacted.show(settings.version, &key, &value),
        key,
        default: String::new(),
        allowed: "any value that PostgreSQL accepts".to_owned(),
        doc: "PostgreSQL parameter. Applies to every node that does not override it in node.toml.".to_owned(),
    });
    wire::Settings {
        version: settings.version,
        settings: rows.chain(postgres_parameters).collect(),
    }
}

/// Lists the retained versions of the settings, including the current one.
pub(super) fn past_settings(state: &ClusterState) -> wire::PastSettings {
    let redacted = RedactedSettings::from_state(state);
    let version = |settings: &Settings| wire::SettingsVersion {
        version: settings.version,
        settings: settings
            .to_map()
            .iter()
            .map(|(key, value)| (key.clone(), redacted.show(settings.version, key, value)))
            .collect(),
        ..wire::SettingsVersion::default()
    };
    let retained = state.past_settings.iter().map(|entry| wire::SettingsVersion {
        at_unix_ms: entry.at.map(|at| at.0),
        by: entry.by.clone(),
        ..version(&entry.settings)
    });
    let mut versions: Vec<wire::SettingsVersion> = retained.collect();
    if versions.is_empty() {
        versions.push(version(&state.settings));
    }
    wire::PastSettings { versions }
}

/// Validates changed PostgreSQL settings with a server's binaries.
pub(super) async fn validate_on_server(
    server: &dyn LocalServerControl,
    before: &Settings,
    after: &Settings,
) -> Result<(), Status> {
    if after.postgres == before.postgres || after.postgres.is_empty() {
        return Ok(());
    }
    match server.rejected_settings(after.postgres.clone()).await {
        Ok(refused) if refused.is_empty() => Ok(()),
        Ok(refused) => Err(errors::invalid(
            "bad-settings",
            refused.join("; "),
            "Test values with \"pgctl config check KEY=VALUE\".",
        )),
        // Accept the change, because it may be what repairs the servers. Each node omits and reports any setting that
        // its server rejects.
        Err(why) => {
            tracing::warn!(%why, "could not validate the new settings on any server");
            Ok(())
        }
    }
}

/// Applies `assignments` in order and replaces the placeholders of redacted secrets with their stored values. Returns
/// the resulting settings and all validation errors.
pub(super) fn apply_assignments(
    state: &ClusterState,
    assignments: &[wire::Assignment],
) -> (Settings, Vec<String>) {
    let mut new_settings = state.settings.clone();
    let mut problems = Vec::new();
    for wire::Assignment { key, value, unset } in assignments {
        // This key is no setting. Clients send it with redacted values so that older agents, which would store the
        // placeholders literally, reject the request.
        if key == KEEP_SECRETS {
            continue;
        }
        let result = match unset {
            true => new_settings.unassign(key),
            false => new_settings.assign(key, value),
        };
        match result {
            Ok(()) => {}
            Err(error @ AssignError::UnknownKey { .. }) => {
                let suggestion = closest_match(key, SETTING_KEYS.iter().map(|known| known.name));
                problems.push(match suggestion {
                    Some(suggestion) => format!("{error}; did you mean {suggestion}?"),
                    None => format!("{error}; \"pgctl config show\" lists the settings"),
                });
            }
            Err(error) => problems.push(error.to_string()),
        }
    }
    // A client may send back a value that it received with placeholders. Put the stored secrets in their place.
    if let Err(error) = RedactedSettings::from_state(state).restore(&mut new_settings) {
        problems.push(error.to_string());
    }
    if problems.is_empty()
        && let Err(error) = new_settings.validate()
    {
        problems.push(error.to_string());
    }
    (new_settings, problems)
}

/// Like `apply_assignments`, but also checks the watchdogs and rejects the request on any error.
pub(super) fn validated_settings(
    state: &ClusterState,
    assignments: &[wire::Assignment],
    watchdogs: &Watchdogs,
) -> Result<Settings, Status> {
    if assignments.is_empty() {
        return Err(errors::invalid(
            "nothing-to-change",
            "no setting was specified",
            "Use \"pgctl config set KEY=VALUE\".",
        ));
    }
    let (new_settings, mut problems) = apply_assignments(state, assignments);
    problems.extend(watchdogs.problems(&new_settings.timing));
    if problems.is_empty() {
        Ok(new_settings)
    } else {
        Err(errors::invalid(
            "bad-settings",
            problems.join("; "),
            "Test values with \"pgctl config check KEY=VALUE\".",
        ))
    }
}

/// Returns all validation errors and the evaluated timing constraints.
pub(super) fn check_report(
    state: &ClusterState,
    assignments: &[wire::Assignment],
    consensus: &dyn Consensus,
    overview: &dyn Overview,
) -> wire::SettingsCheck {
    let view = overview.view();
    let watchdogs = Watchdogs::from_reports(state, &view);
    let evidence = assessment::evidence(state, &view, consensus, overview);
    let (new_settings, mut problems) = apply_assignments(state, assignments);
    problems.extend(watchdogs.problems(&new_settings.timing));
    let timing = new_settings
        .timing
        .check()
        .into_iter()
        .map(|check| wire::TimingCheck {
            rule: check.rule,
            arithmetic: check.arithmetic,
            holds: check.holds,
        });
    wire::SettingsCheck {
        timing: timing.collect(),
        problems,
        watchdog: watchdogs.checks(&new_settings.timing),
        // Describes which failures the cluster would survive with the new settings.
        survives: Some(describe_fault_tolerance(&evidence, &new_settings)),
    }
}

/// How a node's watchdog is configured.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WatchdogConfig {
    timeout_s: u64,
    /// Whether the node requires the watchdog in order to be promoted.
    required: bool,
}

/// The result of one timing constraint, for the nodes that have the same watchdog configuration.
struct WatchdogCheck {
    required: bool,
    /// The comma-separated names of the nodes.
    nodes: String,
    check: TimingCheck,
}

/// The names of the nodes that report a watchdog, by its configuration.
#[derive(Debug, Default)]
pub(super) struct Watchdogs(BTreeMap<WatchdogConfig, Vec<String>>);

impl Watchdogs {
    /// Collects the watchdogs from the latest reports.
    pub(super) fn from_reports(state: &ClusterState, view: &ClusterView) -> Watchdogs {
        let mut watchdogs = Watchdogs::default();
        for (node, (_, report)) in &view.reports {
            if let Some(watchdog) = &report.watchdog {
                let config = WatchdogConfig {
                    timeout_s: watchdog.timeout_s,
                    required: watchdog.required,
                };
                let nodes = watchdogs.0.entry(config).or_default();
                nodes.push(state.name_of(*node));
            }
        }
        watchdogs
    }

    /// Evaluates the watchdog constraints for `timing`.
    fn evaluate(&self, timing: &Timing) -> Vec<WatchdogCheck> {
        let mut checks = Vec::new();
        for (config, nodes) in &self.0 {
            for check in timing.watchdog_check(config.timeout_s) {
                checks.push(WatchdogCheck {
                    required: config.required,
                    nodes: nodes.join(", "),
                    check,
                });
            }
        }
        checks
    }

    /// Returns the results of all watchdog constraints for display, each labeled with its nodes.
    fn checks(&self, timing: &Timing) -> Vec<wire::TimingCheck> {
        let results = self.evaluate(timing).into_iter();
        let checks = results.map(|WatchdogCheck { nodes, check, .. }| wire::TimingCheck {
            rule: format!("watchdog of {nodes}: {}", check.rule),
            arithmetic: check.arithmetic,
            holds: check.holds,
        });
        checks.collect()
    }

    /// Returns an error for each required watchdog that does not fit `timing`, because its nodes could no longer be
    /// promoted.
    fn problems(&self, timing: &Timing) -> Vec<String> {
        let broken = self
            .evaluate(timing)
            .into_iter()
            .filter(|it| it.required && !it.check.holds);
        let messages = broken.map(|WatchdogCheck { nodes, check, .. }| {
            format!(
                "lease timing does not fit the watchdog required by {nodes}: {} ({}); raise \
                 timing.promise_ms, or lower fencing.watchdog_timeout_s there",
                check.rule, check.arithmetic
            )
        });
        messages.collect()
    }
}

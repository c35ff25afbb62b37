//! Tests that the new cluster of a major upgrade inherits the operator's changes to the old one, and the reverse in a
//! rollback.
//!
//! The two clusters run side by side, each with its own replicated state. The old one sends its settings, tags and
//! credentials to the new one in a `Predecessor` message. The cutover moves the clients to the new cluster.

use crate::fixtures::{N2, N3, request, serving};
use agent_core::cluster::{
    ClusterState, Command, CredentialChange, FEATURE_LEVEL, Predecessor, StonithMode, SyncMode,
    UpgradeCommand, UpgradeOptions, UpgradePhase, UpgradeRequest, UpgradeUpdate,
};
use agent_core::time::WallTime;

const AT: WallTime = WallTime(5);

/// Applies a command that must be accepted. Past requests are forgotten first, so that request IDs can be reused.
fn apply(state: &mut ClusterState, command: &Command) {
    state.requests.clear();
    state.apply(command).expect("accepted");
}

fn apply_upgrade(state: &mut ClusterState, upgrade_command: UpgradeCommand) {
    let command = Command::Upgrade {
        request: Some(request("u")),
        action: Box::new(upgrade_command),
        at: AT,
    };
    apply(state, &command);
}

/// Submits the operator's request `action`, if any, then moves the upgrade through `phases`.
fn advance_upgrade(state: &mut ClusterState, action: Option<UpgradeRequest>, phases: &[UpgradePhase]) {
    if let Some(action) = action {
        apply_upgrade(state, UpgradeCommand::Request { action });
    }
    for phase in phases {
        let step = UpgradeCommand::Reach {
            id: request("u"),
            epoch: state.epoch,
            sequence: state.clients.sequence,
            phase: *phase,
        };
        apply_upgrade(state, step);
    }
}

fn update(state: &mut ClusterState, update: UpgradeUpdate) {
    let id = request("u");
    apply_upgrade(state, UpgradeCommand::Update { id, update });
}

fn cut_over(old: &mut ClusterState) {
    advance_upgrade(
        old,
        Some(UpgradeRequest::Cutover),
        &[UpgradePhase::CuttingOver, UpgradePhase::Switched],
    );
}

/// Returns the old cluster, whose upgrade is in phase `following`, and the new cluster.
fn clusters() -> (ClusterState, ClusterState) {
    let mut new = serving(SyncMode::Quorum);
    new.level = FEATURE_LEVEL;
    let mut old = new.clone();
    let begin = UpgradeCommand::Begin {
        to: 18,
        bin_dir: None,
        port_offset: 1,
        password: "x".into(),
        transfer: None,
        copies_files: false,
        options: UpgradeOptions {
            replaces: true,
            ..UpgradeOptions::default()
        },
    };
    apply_upgrade(&mut old, begin);
    advance_upgrade(&mut old, None, &[UpgradePhase::Copying, UpgradePhase::Following]);
    (old, new)
}

fn change_setting(state: &mut ClusterState, key: &str, value: &str) {
    let mut settings = Box::new(state.settings.clone());
    settings.assign(key, value).expect("valid");
    let command = Command::ChangeSettings {
        request: request("set"),
        settings,
        at: AT,
        by: String::new(),
    };
    apply(state, &command);
}

fn revoke(state: &mut ClusterState, name: &str) {
    let command = Command::ChangeCredential {
        request: request("revoke"),
        name: name.to_owned(),
        change: CredentialChange::Revoked,
        at: AT,
    };
    apply(state, &command);
}

/// Returns the message in which the old cluster passes its settings, tags and credentials to the new one.
fn predecessor_message(old: &ClusterState) -> Predecessor {
    old.as_predecessor().expect("an upgrade")
}

fn inherit(new: &mut ClusterState, from: Predecessor) {
    let from = Box::new(from);
    apply(new, &Command::Inherit { from, at: AT });
}

#[test]
fn inherits_changes_in_order_and_keeps_local_ones() {
    let (mut old, mut new) = clusters();
    change_setting(&mut old, "postgres.work_mem", "7MB");
    change_setting(&mut old, "postgres.archive_command", "cp %p /archive");
    old.tags
        .insert(N2, [("delay".to_owned(), "1h".to_owned())].into());
    old.maintenance.insert(N3);
    let earlier = predecessor_message(&old);
    inherit(&mut new, earlier.clone());
    assert_eq!((&new.tags, &new.maintenance), (&old.tags, &old.maintenance));

    change_setting(&mut new, "postgres.work_mem", "9MB");
    change_setting(&mut old, "dump_keep", "3");
    revoke(&mut old, "ann");
    old.tags.clear();
    inherit(&mut new, predecessor_message(&old));
    // A delayed older message changes nothing.
    inherit(&mut new, earlier);
    // The new cluster keeps its own `work_mem`, and has not inherited `archive_command`.
    let parameters: Vec<_> = new.settings.postgres.parameters.values().collect();
    assert_eq!((parameters, new.settings.dump_keep), (vec![&"9MB".to_owned()], 3));
    assert!(new.tags.is_empty() && new.credentials.revoked.contains_key("ann"));
}

/// STONITH is the setting that lets a cluster power off a failed primary's machine.
#[test]
fn only_the_cluster_with_the_clients_inherits_stonith() {
    let (mut old, mut new) = clusters();
    change_setting(&mut old, "stonith", "required");
    inherit(&mut new, predecessor_message(&old));
    assert_eq!(new.settings.stonith, StonithMode::None);
    cut_over(&mut old);
    inherit(&mut new, predecessor_message(&old));
    assert_eq!(new.settings.stonith, old.settings.stonith);
    advance_upgrade(
        &mut old,
        Some(UpgradeRequest::Rollback),
        &[UpgradePhase::RollingBack, UpgradePhase::Following],
    );
    inherit(&mut new, predecessor_message(&old));
    assert_eq!(new.settings.stonith, StonithMode::None);
}

#[test]
fn a_rollback_keeps_what_was_changed_on_the_new_cluster() {
    let (mut old, mut new) = clusters();
    revoke(&mut old, "ann");
    cut_over(&mut old);
    inherit(&mut new, predecessor_message(&old));
    revoke(&mut new, "bob");
    change_setting(&mut new, "dump_keep", "3");
    // The old cluster adopts the differences between what it passed on and what the new cluster has now.
    let inherited = Box::new(predecessor_message(&old).inheritance);
    update(
        &mut old,
        UpgradeUpdate::Adopt(inherited, Box::new(new.inheritance(true))),
    );
    // The old cluster now has the changed setting, and both revocations.
    assert_eq!((old.settings.dump_keep, old.credentials.revoked.len()), (3, 2));
}

#[test]
fn old_standbys_bypass_forwarded_ports_until_replaced() {
    let (mut old, _) = clusters();
    let port = |state: &ClusterState| state.replication_address(N2).expect("a data node").1;
    let base_port = port(&old);
    update(&mut old, UpgradeUpdate::ForwardPorts(true));
    assert_eq!(port(&old), base_port);
    cut_over(&mut old);

    // The old port now forwards to the new cluster, so the old servers replicate on another one: the old port plus
    // twice the `port_offset` of 1.
    assert_eq!((port(&old), old.stopped_by_upgrade()), (base_port + 2, None));
    advance_upgrade(
        &mut old,
        Some(UpgradeRequest::Finish),
        &[UpgradePhase::Finishing, UpgradePhase::Finished],
    );
    assert_eq!(old.stopped_by_upgrade(), Some(UpgradePhase::Finished));
}

#[test]
fn upgrade_from_older_release_keeps_new_settings() {
    let (mut old, mut new) = clusters();
    // An upgrade that an older release started has no options.
    old.upgrade.as_mut().expect("an upgrade").options = UpgradeOptions::default();
    change_setting(&mut new, "dump_keep", "3");
    revoke(&mut old, "ann");
    inherit(&mut new, predecessor_message(&old));
    change_setting(&mut old, "dump_jobs", "4");
    inherit(&mut new, predecessor_message(&old));
    assert_eq!((new.settings.dump_keep, new.settings.dump_jobs), (3, 4));
    assert!(new.credentials.revoked.contains_key("ann"));
}

//! Tests the cutover between the two clusters of a major upgrade. Despite delayed or duplicated messages and crashes of
//! the executor (the primary's task that drives the upgrade), clients never write to a cluster that lacks an
//! acknowledged commit.
//!
//! `clients.sequence` numbers each change of whether a cluster accepts clients, and an epoch is one term of a primary.
//! Commands carry both, so that outdated ones are rejected. A cluster accepts clients while `clients.refused`, the
//! reason for rejecting them, is `None`.

use crate::fixtures::*;
use agent_core::cluster::{
    ClientAdmission, ClusterState, Command, DIFFERING_ROWS_LEVEL, OtherCluster, Rejected, RowFinding,
    SyncMode, UPGRADE_LEVEL, Upgrade, UpgradeCommand, UpgradePhase, UpgradeRequest, UpgradeUpdate,
};
use agent_core::time::WallTime;
use proptest::prelude::*;

const AT: WallTime = WallTime(0);

fn upgrade(command: UpgradeCommand) -> Command {
    Command::Upgrade {
        request: None,
        action: Box::new(command),
        at: AT,
    }
}

fn upgrade_started() -> ClusterState {
    let mut old = serving(SyncMode::Quorum);
    old.level = UPGRADE_LEVEL;
    let begin = Command::Upgrade {
        request: Some(request("u")),
        action: Box::new(UpgradeCommand::Begin {
            to: 18,
            bin_dir: None,
            port_offset: 1,
            password: "x".into(),
            transfer: None,
            copies_files: false,
            options: Default::default(),
        }),
        at: AT,
    };
    old.apply(&begin).expect("start the upgrade");
    old
}

fn upgrade_of(state: &ClusterState) -> &Upgrade {
    state.upgrade.as_ref().expect("an upgrade is in progress")
}

/// Returns the command that moves the upgrade to `phase`.
fn reach_phase_command(state: &ClusterState, phase: UpgradePhase) -> Command {
    upgrade(UpgradeCommand::Reach {
        id: request("u"),
        epoch: state.epoch,
        sequence: state.clients.sequence,
        phase,
    })
}

#[test]
fn unlisted_anchor_slots_do_not_count_as_copied() {
    let mut state = upgrade_started();
    state.upgrade.as_mut().expect("an upgrade").copies_files = true;
    let check = |slots: Option<&[&str]>| {
        let mut source = primary(at(2, 300), 100, 1, &[(N2, 300)]);
        source.slot_names = slots.map(|slots| slots.iter().map(|name| (*name).to_owned()).collect());
        let reports = vec![report(N1, source), report(N2, standby(at(2, 300), true))];
        planned_target(&state, &coordinator_view(N1, &state, reports).reports, Some(N2))
            .map(drop)
            .map_err(|error| error.id)
    };
    assert_eq!(check(Some(&[])), Ok(()));
    assert_eq!(check(Some(&["upgrade_5"])), Err("lacks-upgrade-slots"));
    assert_eq!(check(None), Err("lacks-upgrade-slots"));
}

#[test]
fn logins_are_blocked_unless_an_outdated_standby_could_not_pass() {
    let mut state = upgrade_started();
    let block = |state: &ClusterState, version: &str| {
        let mut view = node_view(N1, state, primary(at(2, 300), 100, 1, &[(N2, 300), (N3, 300)]));
        let mut peer = report(N2, standby(at(2, 300), true));
        peer.agent_version = version.to_owned();
        view.peers = vec![peer.into()];
        match agent_decide::node::decide(&view).actions.remove(0) {
            agent_decide::node::NodeAction::Configure { conf, .. } => conf.login_block,
            other => panic!("expected a Configure action, found {other:?}"),
        }
    };
    assert_eq!(block(&state, "0.6.0"), None);
    state.clients.refused = Some("cutover".to_owned());
    for version in ["0.6.0", "0.10.1", "1.0.0", ""] {
        assert_eq!(block(&state, version), Some(OtherCluster::New { port_offset: 1 }));
    }
    assert_eq!(block(&state, "0.5.0"), None);
    state.upgrade = None;
    assert_eq!(block(&state, "0.6.0"), Some(OtherCluster::Old));
}

/// An event of the model.
#[derive(Debug, Clone, Copy)]
enum ModelEvent {
    /// A client writes to the new or the old cluster.
    Write {
        new: bool,
    },
    Request(UpgradeRequest),
    /// The executor performs the current phase's step. Its messages may be delivered later.
    Step,
    /// The executor dies. Its successor does not know how far it had drained replication.
    ExecutorDies,
    /// Delivers a message in flight. With `duplicate`, the message also stays in flight.
    Deliver {
        index: usize,
        duplicate: bool,
    },
    /// The old cluster fails over.
    NextEpoch,
}

fn any_event() -> impl Strategy<Value = ModelEvent> {
    prop_oneof![
        3 => any::<bool>().prop_map(|new| ModelEvent::Write { new }),
        2 => prop_oneof![Just(UpgradeRequest::Cutover), Just(UpgradeRequest::Rollback)].prop_map(ModelEvent::Request),
        6 => Just(ModelEvent::Step),
        1 => Just(ModelEvent::ExecutorDies),
        6 => (any::<usize>(), any::<bool>()).prop_map(|(index, duplicate)| ModelEvent::Deliver { index, duplicate }),
        1 => Just(ModelEvent::NextEpoch),
    ]
}

/// A model of both clusters, their data and the messages between them.
struct World {
    old: ClusterState,
    new: ClusterState,
    /// The number of acknowledged rows.
    acknowledged: u32,
    /// How many of the rows the old cluster has.
    rows_in_old: u32,
    /// How many of the rows the new cluster has.
    rows_in_new: u32,
    /// The messages in flight to the old cluster.
    to_old: Vec<Command>,
    to_new: Vec<Command>,
    /// The `clients.sequence` of the cutover or rollback that this executor started, and may therefore complete.
    own_attempt: Option<u64>,
}

impl World {
    /// Writes a row to the new or the old cluster if it accepts clients, and asserts that it has all earlier rows.
    fn write(&mut self, new: bool) {
        let (cluster, has) = match new {
            true => (&self.new, &mut self.rows_in_new),
            false => (&self.old, &mut self.rows_in_old),
        };
        if cluster.clients.refused.is_none() {
            assert_eq!(
                *has, self.acknowledged,
                "clients write to a cluster that lacks rows (new: {new})"
            );
            self.acknowledged += 1;
            *has = self.acknowledged;
        }
    }

    /// Sends the new cluster a message that says whether it should accept clients in the current phase.
    fn notify_new_cluster(&mut self) {
        self.to_new.push(Command::AdmitClients {
            request: None,
            wanted: upgrade_of(&self.old).new_cluster_admission(),
            at: AT,
        });
    }

    /// Performs the executor's step for the current phase. It reverts a cutover or rollback that it did not start
    /// itself.
    fn step(&mut self) {
        let sequence = self.old.clients.sequence;
        let next = match (upgrade_of(&self.old).phase, upgrade_of(&self.old).pending_request) {
            (UpgradePhase::Building, _) => UpgradePhase::Copying,
            (UpgradePhase::Copying, _) => UpgradePhase::Following,
            // In `Following`, the new cluster replicates from the old one. In `Switched`, it serves the clients.
            (UpgradePhase::Following, Some(UpgradeRequest::Cutover)) => {
                // The executor waits for its own log entry, whose number identifies the attempt.
                let begin_command = reach_phase_command(&self.old, UpgradePhase::CuttingOver);
                self.own_attempt = self
                    .old
                    .apply(&begin_command)
                    .ok()
                    .map(|_| self.old.clients.sequence);
                return;
            }
            (UpgradePhase::CuttingOver, _) if self.own_attempt == Some(sequence) => {
                // Replication drains, so the new cluster has every row.
                self.rows_in_new = self.rows_in_old;
                UpgradePhase::Switched
            }
            (UpgradePhase::CuttingOver, _) => UpgradePhase::Following,
            (UpgradePhase::Switched, action) => {
                self.notify_new_cluster();
                if action == Some(UpgradeRequest::Rollback) {
                    let begin_command = reach_phase_command(&self.old, UpgradePhase::RollingBack);
                    self.own_attempt = self
                        .old
                        .apply(&begin_command)
                        .ok()
                        .map(|_| self.old.clients.sequence);
                    self.notify_new_cluster();
                }
                return;
            }
            (UpgradePhase::RollingBack, _) if self.own_attempt == Some(sequence) => {
                let wanted = upgrade_of(&self.old).new_cluster_admission();
                if self.new.clients.sequence != wanted.sequence {
                    // The new cluster has not yet confirmed that it has no clients.
                    return self.notify_new_cluster();
                }
                // Reverse replication drains, so the old cluster has every row.
                self.rows_in_old = self.rows_in_new;
                UpgradePhase::Following
            }
            (UpgradePhase::RollingBack, _) => UpgradePhase::Switched,
            (UpgradePhase::Following, _) => return,
            (other, _) => panic!("unexpected phase {other:?}"),
        };
        self.to_old.push(reach_phase_command(&self.old, next));
    }

    /// Delivers one message. `index` counts through `to_old` and then `to_new`, and wraps around.
    fn deliver(&mut self, index: usize, duplicate: bool) {
        let all = self.to_old.len() + self.to_new.len();
        if all == 0 {
            return;
        }
        let index = index % all;
        let (state, in_flight, at) = match index.checked_sub(self.to_old.len()) {
            None => (&mut self.old, &mut self.to_old, index),
            Some(at) => (&mut self.new, &mut self.to_new, at),
        };
        // Outdated messages are rejected.
        let _ = state.apply(&in_flight[at]);
        if !duplicate {
            in_flight.remove(at);
        }
    }
}

proptest! {
    #[test]
    fn clients_write_only_to_a_complete_cluster(events in proptest::collection::vec(any_event(), 0..120)) {
        let mut new = serving(SyncMode::Quorum);
        new.level = UPGRADE_LEVEL;
        new.clients = ClientAdmission { sequence: 0, refused: Some("not enabled yet".to_owned()) };
        let mut world = World {
            old: upgrade_started(),
            new,
            acknowledged: 0,
            rows_in_old: 0,
            rows_in_new: 0,
            to_old: Vec::new(),
            to_new: Vec::new(),
            own_attempt: None,
        };
        for event in events {
            match event {
                ModelEvent::Write { new } => world.write(new),
                ModelEvent::Request(action) => {
                    let _ = world.old.apply(&upgrade(UpgradeCommand::Request { action }));
                }
                ModelEvent::Step => world.step(),
                ModelEvent::ExecutorDies => world.own_attempt = None,
                ModelEvent::Deliver { index, duplicate } => world.deliver(index, duplicate),
                ModelEvent::NextEpoch => {
                    world.old.epoch = world.old.epoch.next();
                    world.own_attempt = None;
                }
            }
            let both = world.old.clients.refused.is_none() && world.new.clients.refused.is_none();
            prop_assert!(!both, "both clusters accept clients");
        }
    }
}

#[test]
fn upgrade_needs_feature_level_and_controls_admission() {
    let mut state = serving(SyncMode::Quorum);
    let action = upgrade(UpgradeCommand::Request {
        action: UpgradeRequest::Cutover,
    });
    state
        .apply(&action)
        .expect_err("the feature level is too low for upgrades");
    let mut state = upgrade_started();
    let admit = Command::AdmitClients {
        request: None,
        wanted: ClientAdmission {
            sequence: 100,
            refused: Some("by hand".to_owned()),
        },
        at: AT,
    };
    state
        .apply(&admit)
        .expect_err("only the upgrade may change client access");
    state
        .apply(&action)
        .expect_err("a cutover is rejected before the data is copied");
}

#[test]
fn aborted_upgrade_is_remembered() {
    let mut state = upgrade_started();
    let abort = upgrade(UpgradeCommand::Request {
        action: UpgradeRequest::Abort,
    });
    state
        .apply(&abort)
        .expect("an abort is allowed before the cutover");
    let aborting = reach_phase_command(&state, UpgradePhase::Aborting);
    state.apply(&aborting).expect("enter the Aborting phase");
    let gone = upgrade(UpgradeCommand::CleanedUp {
        id: request("u"),
        epoch: state.epoch,
    });
    state.apply(&gone).expect("complete the abort");
    assert_eq!(
        (state.upgrade, state.aborted_upgrades),
        (None, vec![request("u")])
    );
}

#[test]
fn an_abort_survives_the_steps_that_were_already_running() {
    let mut state = upgrade_started();
    state.level = agent_core::cluster::FEATURE_LEVEL;
    let abort = UpgradeCommand::Request {
        action: UpgradeRequest::Abort,
    };
    state.apply(&upgrade(abort)).expect("accepted");
    for phase in [
        UpgradePhase::Copying,
        UpgradePhase::Following,
        UpgradePhase::Copying,
    ] {
        state
            .apply(&reach_phase_command(&state, phase))
            .expect("accepted");
    }
    // `request_dropped` clears a pending request for a cutover. It must not clear the abort.
    let failed_cutover = UpgradeCommand::Note {
        id: request("u"),
        text: "could not start the cutover".to_owned(),
        request_dropped: true,
        pause_ms: None,
    };
    state.apply(&upgrade(failed_cutover)).expect("accepted");
    assert_eq!(upgrade_of(&state).pending_request, Some(UpgradeRequest::Abort));
    state
        .apply(&reach_phase_command(&state, UpgradePhase::Aborting))
        .expect("accepted");
}

#[test]
fn a_note_for_another_upgrade_records_no_event_from_level_6_on() {
    for (level, added_events) in [(5, 1), (6, 0)] {
        let mut state = upgrade_started();
        state.level = level;
        let events = state.events.len();
        let note = upgrade(UpgradeCommand::Note {
            id: request("other"),
            text: String::new(),
            request_dropped: false,
            pause_ms: Some(1),
        });
        assert_eq!(rejection(&mut state, &note), "no-upgrade");
        assert_eq!(state.events.len(), events + added_events, "level {level}");
    }
}

/// Applies a command that must be rejected, and returns the ID of the conflict.
fn rejection(state: &mut ClusterState, command: &Command) -> String {
    match state.apply(command) {
        Err(Rejected::Conflict { id, .. }) => id,
        other => panic!("expected a conflict, found {other:?}"),
    }
}

fn enter(state: &mut ClusterState, phases: &[UpgradePhase]) {
    for phase in phases {
        let command = reach_phase_command(state, *phase);
        state.apply(&command).expect("enter the phase");
    }
}

fn submit(state: &mut ClusterState, action: UpgradeRequest) {
    let command = upgrade(UpgradeCommand::Request { action });
    state.apply(&command).expect("accept the request");
}

fn following() -> ClusterState {
    let mut state = upgrade_started();
    state.level = DIFFERING_ROWS_LEVEL;
    enter(&mut state, &[UpgradePhase::Copying, UpgradePhase::Following]);
    state
}

fn update_command(update: UpgradeUpdate) -> Command {
    let id = request("u");
    upgrade(UpgradeCommand::Update { id, update })
}

fn rows_command(state: &ClusterState, database: &str, finding: RowFinding) -> Command {
    update_command(UpgradeUpdate::Rows {
        sequence: state.clients.sequence,
        database: database.to_owned(),
        finding,
    })
}

fn record_rows(state: &mut ClusterState, database: &str, finding: RowFinding) {
    let command = rows_command(state, database, finding);
    state.apply(&command).expect("record the finding");
}

fn compared(differing: &[&str], equal: &[&str]) -> RowFinding {
    RowFinding::Compared {
        differing: differing.iter().map(|table| (*table).to_owned()).collect(),
        equal: equal.iter().map(|table| (*table).to_owned()).collect(),
    }
}

fn assert_rows_block(state: &mut ClusterState, phase: UpgradePhase) {
    let command = reach_phase_command(state, phase);
    assert_eq!(rejection(state, &command), "sides-differ");
}

#[test]
fn differing_rows_block_the_cutover_until_each_table_is_found_equal() {
    let mut state = following();
    record_rows(&mut state, "shop", compared(&["public.a", "public.b"], &[]));
    // The record survives a snapshot and a change of primary.
    let snapshot = serde_json::to_string(&state).expect("serialize the state");
    let mut state: ClusterState = serde_json::from_str(&snapshot).expect("read the state");
    state.epoch = state.epoch.next();
    submit(&mut state, UpgradeRequest::Cutover);
    assert_rows_block(&mut state, UpgradePhase::CuttingOver);
    record_rows(&mut state, "shop", compared(&[], &["public.a"]));
    record_rows(&mut state, "other", compared(&[], &["public.b"]));
    assert_rows_block(&mut state, UpgradePhase::CuttingOver);
    record_rows(&mut state, "shop", compared(&[], &["public.b"]));
    enter(&mut state, &[UpgradePhase::CuttingOver]);
    // A difference that is found during the cutover lets it only be reverted.
    record_rows(&mut state, "shop", compared(&["public.a"], &[]));
    assert_rows_block(&mut state, UpgradePhase::Switched);
    enter(&mut state, &[UpgradePhase::Following]);
}

#[test]
fn differing_rows_can_be_accepted_and_outlast_a_rollback_without_blocking_it() {
    use UpgradePhase::{CuttingOver, Following, RollingBack, Switched};
    let mut state = following();
    record_rows(&mut state, "shop", compared(&["public.a"], &[]));
    let accept = UpgradeUpdate::Accept(["differing-rows:shop:public.a".to_owned()].into());
    state.apply(&update_command(accept)).expect("accepted");
    submit(&mut state, UpgradeRequest::Cutover);
    enter(&mut state, &[CuttingOver, Switched]);
    // Each request replaces the accepted names.
    let accept_none = UpgradeUpdate::Accept(Default::default());
    state.apply(&update_command(accept_none)).expect("accepted");
    for outcome in [Switched, Following] {
        submit(&mut state, UpgradeRequest::Rollback);
        enter(&mut state, &[RollingBack, outcome]);
    }
    submit(&mut state, UpgradeRequest::Cutover);
    assert_rows_block(&mut state, CuttingOver);
}

#[test]
fn differing_rows_are_forgotten_only_for_the_database_that_is_copied_again() {
    let mut state = following();
    for database in ["kept", "shop"] {
        record_rows(&mut state, database, compared(&["public.a"], &[]));
    }
    let delayed = rows_command(&state, "shop", compared(&["public.a"], &[]));
    enter(&mut state, &[UpgradePhase::Copying]);
    record_rows(&mut state, "shop", RowFinding::CopyRestarted);
    enter(&mut state, &[UpgradePhase::Following]);
    assert_eq!(rejection(&mut state, &delayed), "upgrade-moved-on");
    assert_eq!(
        upgrade_of(&state).row_differences(),
        ["differing-rows:kept:public.a"]
    );
}

#[test]
fn differing_rows_beyond_the_limit_of_names_still_block_the_cutover() {
    let mut state = following();
    let tables: Vec<String> = (0..1001).map(|number| format!("public.t{number}")).collect();
    let tables: Vec<&str> = tables.iter().map(String::as_str).collect();
    record_rows(&mut state, "shop", compared(&tables, &[]));
    record_rows(&mut state, "shop", compared(&[], &tables));
    assert_eq!(upgrade_of(&state).row_differences(), ["differing-rows:shop:more"]);
    submit(&mut state, UpgradeRequest::Cutover);
    assert_rows_block(&mut state, UpgradePhase::CuttingOver);
}

#[test]
fn differing_rows_are_not_recorded_for_older_agents() {
    let mut state = following();
    state.level = DIFFERING_ROWS_LEVEL - 1;
    let command = rows_command(&state, "shop", compared(&["public.a"], &[]));
    assert_eq!(rejection(&mut state, &command), "not-understood-by-all");
}

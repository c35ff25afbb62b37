//! Tests the cutover between the two clusters of a major upgrade. Despite delayed or duplicated messages and executor
//! crashes, clients never write to a cluster that lacks an acknowledged commit.

use crate::fixtures::{request, serving};
use agent_core::cluster::{
    Admission, ClusterState, Command, SyncMode, UPGRADE_LEVEL, Upgrade, UpgradeAct, UpgradeOrder,
    UpgradePhase,
};
use agent_core::time::WallTime;
use proptest::prelude::*;

const AT: WallTime = WallTime(0);

fn upgrade(act: UpgradeAct) -> Command {
    Command::Upgrade {
        request: None,
        act: Box::new(act),
        at: AT,
    }
}

fn at_work() -> ClusterState {
    let mut old = serving(SyncMode::Quorum);
    old.level = UPGRADE_LEVEL;
    let begin = Command::Upgrade {
        request: Some(request("u")),
        act: Box::new(UpgradeAct::Begin {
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
    old.apply(&begin).expect("nothing is in the way");
    old
}

fn of(state: &ClusterState) -> &Upgrade {
    state.upgrade.as_ref().expect("it is under way")
}

fn reach(state: &ClusterState, phase: UpgradePhase) -> Command {
    upgrade(UpgradeAct::Reach {
        id: request("u"),
        epoch: state.epoch,
        turn: state.clients.turn,
        phase,
    })
}

/// An event of the model.
#[derive(Debug, Clone, Copy)]
enum Happens {
    Write {
        new: bool,
    },
    Order(UpgradeOrder),
    /// The executor performs the current phase's step. Its messages may be delivered later.
    Step,
    /// The executor dies. Its successor does not know how far it had drained replication.
    ExecutorDies,
    /// Delivers a message in flight. With `again`, the message also stays in flight.
    Arrives {
        which: usize,
        again: bool,
    },
    /// The old cluster fails over.
    NextEpoch,
}

fn happens() -> impl Strategy<Value = Happens> {
    prop_oneof![
        3 => any::<bool>().prop_map(|new| Happens::Write { new }),
        2 => prop_oneof![Just(UpgradeOrder::Cutover), Just(UpgradeOrder::Rollback)].prop_map(Happens::Order),
        6 => Just(Happens::Step),
        1 => Just(Happens::ExecutorDies),
        6 => (any::<usize>(), any::<bool>()).prop_map(|(which, again)| Happens::Arrives { which, again }),
        1 => Just(Happens::NextEpoch),
    ]
}

struct World {
    old: ClusterState,
    new: ClusterState,
    /// The number of acknowledged rows, followed by how many of them each cluster has.
    acknowledged: u32,
    old_has: u32,
    new_has: u32,
    to_old: Vec<Command>,
    to_new: Vec<Command>,
    /// The number of the attempt that this executor started, and may therefore complete.
    begun: Option<u64>,
}

impl World {
    fn write(&mut self, new: bool) {
        let (side, has) = match new {
            true => (&self.new, &mut self.new_has),
            false => (&self.old, &mut self.old_has),
        };
        if side.clients.refused.is_none() {
            assert_eq!(
                *has, self.acknowledged,
                "clients write to a side that lacks rows (new: {new})"
            );
            self.acknowledged += 1;
            *has = self.acknowledged;
        }
    }

    fn tell_new_side(&mut self) {
        self.to_new.push(Command::AdmitClients {
            request: None,
            wanted: of(&self.old).new_side(),
            at: AT,
        });
    }

    fn step(&mut self) {
        let turn = self.old.clients.turn;
        let next = match (of(&self.old).phase, of(&self.old).order) {
            (UpgradePhase::Building, _) => UpgradePhase::Copying,
            (UpgradePhase::Copying, _) => UpgradePhase::Following,
            (UpgradePhase::Following, Some(UpgradeOrder::Cutover)) => {
                // The executor waits for its own log entry, whose number identifies the attempt.
                let begins = reach(&self.old, UpgradePhase::CuttingOver);
                self.begun = self.old.apply(&begins).ok().map(|_| self.old.clients.turn);
                return;
            }
            (UpgradePhase::CuttingOver, _) if self.begun == Some(turn) => {
                self.new_has = self.old_has;
                UpgradePhase::Switched
            }
            (UpgradePhase::CuttingOver, _) => UpgradePhase::Following,
            (UpgradePhase::Switched, order) => {
                self.tell_new_side();
                if order == Some(UpgradeOrder::Rollback) {
                    let begins = reach(&self.old, UpgradePhase::RollingBack);
                    self.begun = self.old.apply(&begins).ok().map(|_| self.old.clients.turn);
                    self.tell_new_side();
                }
                return;
            }
            (UpgradePhase::RollingBack, _) if self.begun == Some(turn) => {
                let wanted = of(&self.old).new_side();
                if self.new.clients.turn != wanted.turn {
                    // The new cluster has not yet confirmed that it has no clients.
                    return self.tell_new_side();
                }
                self.old_has = self.new_has;
                UpgradePhase::Following
            }
            (UpgradePhase::RollingBack, _) => UpgradePhase::Switched,
            (UpgradePhase::Following, _) => return,
            (other, _) => panic!("nobody has ordered {other:?}"),
        };
        self.to_old.push(reach(&self.old, next));
    }

    fn arrives(&mut self, which: usize, again: bool) {
        let all = self.to_old.len() + self.to_new.len();
        if all == 0 {
            return;
        }
        let which = which % all;
        let (state, under_way, at) = match which.checked_sub(self.to_old.len()) {
            None => (&mut self.old, &mut self.to_old, which),
            Some(at) => (&mut self.new, &mut self.to_new, at),
        };
        // Outdated messages are rejected.
        let _ = state.apply(&under_way[at]);
        if !again {
            under_way.remove(at);
        }
    }
}

proptest! {
    #[test]
    fn clients_only_write_where_everything_is(events in proptest::collection::vec(happens(), 0..120)) {
        let mut new = serving(SyncMode::Quorum);
        new.level = UPGRADE_LEVEL;
        new.clients = Admission { turn: 0, refused: Some("founded so".to_owned()) };
        let mut world = World {
            old: at_work(),
            new,
            acknowledged: 0,
            old_has: 0,
            new_has: 0,
            to_old: Vec::new(),
            to_new: Vec::new(),
            begun: None,
        };
        for event in events {
            match event {
                Happens::Write { new } => world.write(new),
                Happens::Order(order) => {
                    let _ = world.old.apply(&upgrade(UpgradeAct::Order { order }));
                }
                Happens::Step => world.step(),
                Happens::ExecutorDies => world.begun = None,
                Happens::Arrives { which, again } => world.arrives(which, again),
                Happens::NextEpoch => {
                    world.old.epoch = world.old.epoch.next();
                    world.begun = None;
                }
            }
            let both = world.old.clients.refused.is_none() && world.new.clients.refused.is_none();
            prop_assert!(!both, "both sides let clients in");
        }
    }
}

#[test]
fn an_upgrade_needs_agents_that_know_it_and_decides_alone_about_clients() {
    let mut state = serving(SyncMode::Quorum);
    let order = upgrade(UpgradeAct::Order {
        order: UpgradeOrder::Cutover,
    });
    state
        .apply(&order)
        .expect_err("not every agent knows what that is");
    let mut state = at_work();
    let admit = Command::AdmitClients {
        request: None,
        wanted: Admission {
            turn: 100,
            refused: Some("by hand".to_owned()),
        },
        at: AT,
    };
    state.apply(&admit).expect_err("the upgrade decides");
    state.apply(&order).expect_err("nothing is copied yet");
}

#[test]
fn one_that_was_given_up_is_remembered_for_those_who_were_away() {
    let mut state = at_work();
    let abort = upgrade(UpgradeAct::Order {
        order: UpgradeOrder::Abort,
    });
    state.apply(&abort).expect("it has not led anywhere yet");
    let aborting = reach(&state, UpgradePhase::Aborting);
    state.apply(&aborting).expect("it was ordered");
    let gone = upgrade(UpgradeAct::Gone {
        id: request("u"),
        epoch: state.epoch,
    });
    state.apply(&gone).expect("it was aborting");
    assert_eq!(
        (state.upgrade, state.upgrades_given_up),
        (None, vec![request("u")])
    );
}

#[test]
fn an_abort_survives_the_steps_that_were_already_running() {
    let mut state = at_work();
    state.level = agent_core::cluster::FEATURE_LEVEL;
    let abort = UpgradeAct::Order {
        order: UpgradeOrder::Abort,
    };
    state.apply(&upgrade(abort)).expect("accepted");
    for phase in [
        UpgradePhase::Copying,
        UpgradePhase::Following,
        UpgradePhase::Copying,
    ] {
        state.apply(&reach(&state, phase)).expect("accepted");
    }
    let failed_cutover = UpgradeAct::Note {
        id: request("u"),
        text: "could not start the cutover".to_owned(),
        order_dropped: true,
        pause_ms: None,
    };
    state.apply(&upgrade(failed_cutover)).expect("accepted");
    assert_eq!(of(&state).order, Some(UpgradeOrder::Abort));
    state
        .apply(&reach(&state, UpgradePhase::Aborting))
        .expect("accepted");
}

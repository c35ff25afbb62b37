//! The list of faults and their requirements.

use super::capabilities::Capabilities;
use anyhow::{Result, bail};
use std::time::Duration;

/// A category of faults. Two simultaneous faults always belong to different families.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Family {
    /// Processes are killed or machines lose power.
    Kill,
    /// Processes are frozen temporarily.
    Pause,
    /// The network drops or delays packets.
    Partition,
    /// A disk is full, slow or hung.
    Disk,
    /// The wall clock jumps.
    Clock,
    /// An operator performs a routine or risky action.
    Operator,
    /// Settings change at run time.
    Settings,
}

macro_rules! faults {
    ($($fault:ident $name:literal $family:ident $what:literal)*) => {
        /// One kind of fault.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Fault {
            $(#[doc = $what] $fault,)*
        }

        impl Fault {
            /// Every kind of fault.
            pub const ALL: &[Fault] = &[$(Fault::$fault),*];

            /// Returns the name used on the command line and in the report.
            pub fn name(self) -> &'static str {
                match self { $(Fault::$fault => $name),* }
            }

            pub fn family(self) -> Family {
                match self { $(Fault::$fault => Family::$family),* }
            }

            /// Returns the description for `--list`.
            pub fn what(self) -> &'static str {
                match self { $(Fault::$fault => $what),* }
            }
        }
    };
}

faults! {
    KillAgent "kill-agent" Kill "the agent is killed and started again later; its server is left to itself"
    KillServer "kill-server" Kill "the server's main process is killed"
    KillBackend "kill-backend" Kill "one process of the server is killed"
    StopServer "stop-server" Kill "somebody stops the server by hand (fast shutdown)"
    KillGuard "kill-guard" Kill "the guard beside the agent is killed"
    PowerCut "power-cut" Kill "a node loses its power"
    PowerCutAll "power-cut-all" Kill "all nodes lose their power at once"
    KillAgents "kill-agents" Kill "all agents are killed at once"
    PauseAgent "pause-agent" Pause "the agent is frozen; its server is not"
    PauseServer "pause-server" Pause "the server's main process is frozen"
    PauseBackend "pause-backend" Pause "one process of the server is frozen"
    PauseGuard "pause-guard" Pause "the guard beside the agent is frozen"
    FreezeNode "freeze-node" Pause "every process of a node is frozen"
    Isolate "isolate" Partition "a node is cut off from everybody"
    IsolatePeers "isolate-peers" Partition "a node is cut off from the other nodes; clients still reach it"
    Outage "outage" Partition "no node reaches another; clients reach them all"
    Halves "halves" Partition "the nodes fall into a minority and a majority"
    Ring "ring" Partition "each node sees only its two neighbours (5 nodes)"
    Mute "mute" Partition "a node hears and is not heard"
    Deafen "deafen" Partition "a node is heard and does not hear"
    OneWay "one-way" Partition "one node does not hear one other"
    Pair "pair" Partition "two nodes do not hear each other"
    Flapping "flapping" Partition "a node is cut off and connected again, several times"
    Loss "loss" Partition "a part of all packets to and from a node is lost"
    SlowLink "slow-link" Partition "a node gets 1,000 kbit/s, with queues"
    Delay "delay" Partition "packets to a node arrive late"
    LateReplies "late-answers" Partition "what is answered to a node's renewals arrives seconds late, then it is cut off"
    Amnesia "amnesia" Partition "a node is cut off from the others, whose agents, but for the Raft leader's, are killed and started"
    DiskFull "disk-full" Disk "the disk of a node, data and state, is full"
    HungDisk "hung-disk" Disk "nothing can be written to the disk of a node, data and state"
    SlowDisk "slow-disk" Disk "each write to the disk of a node waits for a fifth of a second"
    ClockStep "clock-step" Clock "the agent's wall clock jumps"
    Switchover "switchover" Operator "pgctl switchover to a standby"
    RestartAgents "restart-agents" Operator "every agent is restarted, one after the other"
    WipeNode "wipe-node" Operator "a standby loses its disk, and comes back as a new member"
    AddRemove "add-remove" Operator "a node is added, and removed again"
    PauseCluster "pause-cluster" Operator "pgctl pause, and resume"
    ManualPromote "promote-by-hand" Operator "somebody promotes a standby past the agents; half of the time its own is dead"
    Timing "timing" Settings "the lease's terms change to another profile, and back"
    SyncStandbys "sync-standbys" Settings "commits wait for one more standby, and back"
    SyncMode "sync-mode" Settings "quorum mode becomes strict, and back"
}

impl Family {
    const ALL: [Family; 7] = [
        Family::Kill,
        Family::Pause,
        Family::Partition,
        Family::Disk,
        Family::Clock,
        Family::Operator,
        Family::Settings,
    ];

    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Family::Kill => "kill",
            Family::Pause => "pause",
            Family::Partition => "partition",
            Family::Disk => "disk",
            Family::Clock => "clock",
            Family::Operator => "operator",
            Family::Settings => "settings",
        }
    }
}

impl Fault {
    /// Returns whether the fault is never combined with another, because it is slow and leaves little else to disrupt.
    pub fn is_exclusive(self) -> bool {
        matches!(
            self,
            Fault::WipeNode | Fault::AddRemove | Fault::PowerCutAll | Fault::RestartAgents
        )
    }

    /// Returns how long the fault must last to have any effect.
    pub fn min_duration(self) -> Duration {
        match self {
            // The fault must outlast both the primary's lease and the voters' promise not to support a new primary
            // (`docs/safety.md`, section 2). Late replies also need time to fall behind.
            Fault::LateReplies => Duration::from_secs(8),
            Fault::Amnesia => Duration::from_secs(6),
            _ => Duration::ZERO,
        }
    }

    /// Returns the requirement that this machine or cluster does not meet, or `None` if the fault can be injected.
    pub fn missing_requirement(self, machine: &Capabilities) -> Option<&'static str> {
        let needs = |available: bool, requirement: &'static str| (!available).then_some(requirement);
        match self {
            Fault::Ring => needs(machine.network && machine.nodes >= 5, "a network and 5 nodes"),
            Fault::Delay => needs(machine.network && machine.netem, "a kernel with netem"),
            _ if self.family() == Family::Partition => needs(machine.network, "root, for network namespaces"),
            Fault::DiskFull => needs(machine.disks, "root, for mounts in a namespace of its own"),
            Fault::HungDisk | Fault::SlowDisk => needs(
                machine.stallable_disks,
                "root, loop devices, mkfs.ext4 and fsfreeze",
            ),
            Fault::ClockStep => needs(machine.clocks, "a C compiler, for shifted clocks"),
            Fault::KillGuard | Fault::PauseGuard => needs(machine.guards, "an agent with a guard process"),
            Fault::SyncMode => needs(machine.mode == "quorum", "a cluster in quorum mode"),
            Fault::SyncStandbys => needs(
                machine.mode != "async" && machine.data_nodes >= 3,
                "a synchronous cluster with 3 servers",
            ),
            Fault::WipeNode | Fault::AddRemove => needs(machine.mode != "async", "a synchronous cluster"),
            // In async mode, the server of a dead agent keeps acknowledging writes unless a guard process kills it
            // (`docs/safety.md`, section 6).
            Fault::KillAgent | Fault::KillAgents | Fault::PauseAgent => needs(
                machine.mode != "async" || machine.guards,
                "in async mode: a guard process",
            ),
            // In async mode, nothing protects against an externally frozen machine (`docs/safety.md`, section 6).
            Fault::FreezeNode => needs(machine.mode != "async", "a synchronous cluster"),
            _ => None,
        }
    }
}

/// Resolves names of faults and families to faults. `all` selects every fault.
///
/// # Errors
///
/// Fails on an unknown name, and lists the valid ones.
pub fn choose(names: &[String]) -> Result<Vec<Fault>> {
    let mut chosen = Vec::new();
    for name in names {
        let before = chosen.len();
        chosen.extend(
            Fault::ALL
                .iter()
                .copied()
                .filter(|fault| name == "all" || name == fault.name() || name == fault.family().name()),
        );
        if chosen.len() == before {
            let families = Family::ALL.map(Family::name).join(", ");
            let faults: Vec<&str> = Fault::ALL.iter().map(|fault| fault.name()).collect();
            bail!(
                "unknown nemesis \"{name}\"; valid values: all, a family ({families}) or a fault ({})",
                faults.join(", ")
            );
        }
    }
    chosen.sort_unstable();
    chosen.dedup();
    Ok(chosen)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> Vec<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn accepts_mixed_fault_and_family_names() {
        let chosen = choose(&names(&["disk", "kill-agent", "disk-full"])).expect("the names should be valid");
        assert_eq!(
            chosen,
            [
                Fault::KillAgent,
                Fault::DiskFull,
                Fault::HungDisk,
                Fault::SlowDisk
            ]
        );
        assert_eq!(
            choose(&names(&["all"])).expect("\"all\" should be valid").len(),
            Fault::ALL.len()
        );
    }

    #[test]
    fn unknown_name_error_lists_valid_names() {
        let message = choose(&names(&["meteor"]))
            .expect_err("an unknown name should be rejected")
            .to_string();
        assert!(
            message.contains("meteor") && message.contains("power-cut"),
            "{message}"
        );
    }

    #[test]
    fn fault_and_family_names_are_distinct() {
        for fault in Fault::ALL {
            assert!(Family::ALL.iter().all(|family| family.name() != fault.name()));
        }
    }
}

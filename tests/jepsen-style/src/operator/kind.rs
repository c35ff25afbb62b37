//! The kinds of action that the simulated operator performs, and their seeded schedule.

use anyhow::{Result, bail, ensure};
use std::time::Duration;
use test_support::Rng;

macro_rules! actions {
    ($($action:ident $name:literal $what:literal)*) => {
        /// One kind of action: a command, together with the commands that undo it.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum Action {
            $(#[doc = $what] $action,)*
        }

        impl Action {
            /// Every kind.
            pub const ALL: &[Action] = &[$(Action::$action),*];

            /// The name on the command line and in the report.
            pub fn name(self) -> &'static str {
                match self { $(Action::$action => $name),* }
            }

            /// The description for `--list`.
            pub fn what(self) -> &'static str {
                match self { $(Action::$action => $what),* }
            }
        }
    };
}

// Each row has the variant, its name on the command line and its description.
actions! {
    Switchover "switchover" "switch over to a standby"
    SwitchoverAt "switchover-at" "schedule a switchover a few seconds ahead"
    SwitchoverCancel "switchover-cancel" "start or schedule a switchover, and cancel it"
    Failover "failover" "wait for the primary to fail, then fail over manually without accepting data loss"
    Restart "restart" "restart one node or all nodes, immediately or a few seconds ahead"
    RestartInPlace "restart-in-place" "restart all nodes without a switchover"
    Reinit "reinit" "reinitialize a standby"
    Pause "pause" "pause automatic failover, then resume it"
    Maintenance "maintenance" "put a node into maintenance mode, then end it"
    Fence "fence" "fence a standby, then unfence it"
    Tag "tag" "set a tag on a node, then remove it"
    Config "config" "set a parameter that needs a reload"
    ConfigRestart "config-restart" "raise or lower a parameter that needs a restart, then restart"
    Passwords "passwords" "rotate the passwords of the agents' roles"
    Backup "backup" "take a full or incremental backup, or queue one"
    Verify "verify" "verify the repository"
    Expire "expire" "delete all but two full backups"
    Rollout "rollout" "apply a schema change with an index and a backfill"
    Restore "restore" "start an in-place restore, then abort it"
    Upgrade "upgrade" "start a major upgrade, then abort it"
    SiteStatus "site-status" "show the status of the standby cluster"
    SiteReinit "site-reinit" "reinitialize the standby cluster's node"
    Procedure "procedure" "pause and resume, or cancel, a procedure in progress"
}

/// Resolves `names` to actions, from left to right. A name is `all`, a kind, or `no-` followed by a kind to exclude.
///
/// # Errors
///
/// Fails if a name is unknown or no action remains.
pub fn choose(names: &[String]) -> Result<Vec<Action>> {
    let mut chosen = Vec::new();
    for name in names {
        let excluded = name.strip_prefix("no-");
        let found = Action::ALL
            .iter()
            .find(|candidate| candidate.name() == excluded.unwrap_or(name));
        match found {
            Some(action) if excluded.is_some() => chosen.retain(|candidate| candidate != action),
            Some(action) => chosen.push(*action),
            None if name == "all" => chosen.extend(Action::ALL),
            None => bail!("unknown action \"{name}\"; see --list"),
        }
    }
    chosen.sort_unstable();
    chosen.dedup();
    ensure!(!chosen.is_empty(), "no action is selected");
    Ok(chosen)
}

/// One entry of the operator's schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlannedAction {
    pub action: Action,
    /// The delay before it starts.
    pub delay: Duration,
    /// Whether it may start while one other action is in progress.
    pub overlaps: bool,
    /// The seed for the action's random choices.
    pub seed: u64,
}

/// An endless schedule in which every kind occurs before any repeats.
pub fn schedule(mut rng: Rng, actions: Vec<Action>) -> impl Iterator<Item = PlannedAction> {
    let mut remaining = Vec::new();
    std::iter::from_fn(move || {
        if remaining.is_empty() {
            remaining.clone_from(&actions);
        }
        let index = rng.below(remaining.len() as u64) as usize;
        Some(PlannedAction {
            action: (index < remaining.len()).then(|| remaining.swap_remove(index))?,
            delay: Duration::from_millis(rng.between(200, 3_000)),
            overlaps: rng.chance(70),
            seed: rng.next_u64(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(names: &str) -> Result<Vec<Action>> {
        choose(&names.split(',').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn kinds_can_be_listed_or_excluded() {
        assert_eq!(chosen("tag,pause").expect("valid"), [Action::Pause, Action::Tag]);
        let most = chosen("all,no-upgrade").expect("valid");
        assert_eq!(most.len(), Action::ALL.len() - 1);
        assert!(!most.contains(&Action::Upgrade));
        assert!(chosen("meteor").is_err() && chosen("no-upgrade").is_err());
    }

    #[test]
    fn a_seed_determines_the_schedule_and_every_kind_occurs() {
        let round = |seed| -> Vec<PlannedAction> {
            let schedule = schedule(Rng::new(seed), Action::ALL.to_vec());
            schedule.take(Action::ALL.len()).collect()
        };
        assert_eq!(round(1), round(1));
        assert_ne!(round(1), round(2));
        let mut seen: Vec<Action> = round(1).iter().map(|planned| planned.action).collect();
        seen.sort_unstable();
        assert_eq!(seen, Action::ALL);
    }
}

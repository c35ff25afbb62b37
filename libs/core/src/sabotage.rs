//! Switches that disable individual safety rules, to prove that the fault injection tests detect the resulting
//! violations.
//!
//! Most rules protect the *lease*: the time-limited permission to be primary, which a majority of the voting nodes
//! (*voters*) keeps renewing. *Fencing* stops a server from acknowledging writes by killing it. `docs/safety.md`
//! explains the rules in full.
//!
//! The switches work only with the `sabotage` feature, which release builds reject. In all other builds
//! [`Rule::is_off`] is constant `false`, and the compiler removes the branches.

#[cfg(all(feature = "sabotage", not(debug_assertions)))]
compile_error!("the feature `sabotage` turns safety rules off; no release build may have it");

/// The environment variable that names rules to turn off, separated by commas.
pub const VARIABLE: &str = "SABOTAGE_PGCTL";

/// A safety rule that can be disabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// A lease is measured from the time the renewal was sent, not from the arrival of the reply.
    DeadlineFromSendTime,
    /// A voter that has just started agrees to no new primary until every lease that it may have renewed earlier has
    /// expired.
    Quarantine,
    /// After renewing a lease, a voter supports no other primary for the full promised time. If disabled, it waits a
    /// quarter of that.
    Promise,
    /// A promotion requires WAL positions from enough nodes that one of them must have every acknowledged commit.
    AcknowledgedCommitsAreKept,
    /// A standby that has reported its WAL position for a failover receives nothing more from the old primary.
    PledgedStandbyDisconnects,
    /// The agent kills the server when its lease expires.
    Fence,
    /// The guard, a separate process, kills the server when the agent cannot.
    Guard,
    /// Fencing kills every server process, not only the postmaster.
    KillAllProcesses,
}

impl Rule {
    /// Every rule that can be turned off.
    pub const ALL: [Rule; 8] = [
        Rule::DeadlineFromSendTime,
        Rule::Quarantine,
        Rule::Promise,
        Rule::AcknowledgedCommitsAreKept,
        Rule::PledgedStandbyDisconnects,
        Rule::Fence,
        Rule::Guard,
        Rule::KillAllProcesses,
    ];

    /// Returns the rule's name in [`VARIABLE`].
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Rule::DeadlineFromSendTime => "deadline-from-the-sending",
            Rule::Quarantine => "quarantine",
            Rule::Promise => "promise",
            Rule::AcknowledgedCommitsAreKept => "acknowledged-commits-are-kept",
            Rule::PledgedStandbyDisconnects => "pledged-standby-is-cut-off",
            Rule::Fence => "fence",
            Rule::Guard => "guard",
            Rule::KillAllProcesses => "whole-tree-is-ended",
        }
    }

    /// Returns whether this rule is disabled in this process.
    #[cfg(feature = "sabotage")]
    #[must_use]
    pub fn is_off(self) -> bool {
        static OFF: std::sync::OnceLock<Vec<Rule>> = std::sync::OnceLock::new();
        let off = OFF.get_or_init(|| {
            let given = std::env::var(VARIABLE).unwrap_or_default();
            let named = given.split(',').filter(|name| !name.is_empty());
            named
                .map(|name| {
                    let rule = Rule::ALL.into_iter().find(|rule| rule.name() == name);
                    rule.unwrap_or_else(|| panic!("{VARIABLE}: there is no rule {name}"))
                })
                .collect()
        });
        off.contains(&self)
    }

    /// Always returns `false` without the `sabotage` feature.
    #[cfg(not(feature = "sabotage"))]
    #[must_use]
    pub const fn is_off(self) -> bool {
        false
    }
}

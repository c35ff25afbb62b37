//! The protocol of pgctl: the replicated state, the observations of the nodes, and the lease.
//!
//! A node may be primary only while it holds a *lease*, a time-limited permission that a majority of the voting nodes
//! keeps renewing. Each lease belongs to an *epoch*, a numbered period with at most one primary.
//!
//! This crate reads no clock, does no I/O and never blocks. Time is passed as an argument, and every function returns
//! the same result for the same arguments on every node, so the whole crate can run in the simulator
//! of `agent_decide`. The one exception is a [`schedule`] with a time zone: validating user input and computing due
//! times read the host's time zone database. `apply` does neither.
//!
//! Modules, from the lowest layer up:
//!
//! * [`ids`], [`time`]: node IDs, epochs, instants and the two lease clocks
//! * [`schedule`]: due times of recurring jobs
//! * [`timing`]: lease timing profiles and the timing constraint
//! * [`cluster`]: the replicated state, its commands and `apply`
//! * [`lease`]: state machines of the lease holder and the voter
//! * [`view`], [`probe_results`], [`streaming_diagnosis`]: observations, a decision's only input besides the replicated state
//! * [`service`], [`stopwatch`]: the evidence that clients can commit on the primary
//! * [`readiness`]: the evidence that a node could take over
//! * [`outage_risks`]: conditions of a working node that end in an outage
//! * [`shared_config`]: the keys of `node.toml` that must be equal between nodes
//! * [`rollout`]: the next step of a schema change
//! * [`api_states`]: the states that only the API reports
//! * [`reason`]: the check results that explain a decision
#![forbid(unsafe_code)]

pub mod api_states;
pub mod backup_node;
pub mod catalog;
pub mod cluster;
pub mod ids;
pub mod lease;
pub mod log_latency;
pub mod outage_risks;
pub mod probe_results;
pub mod readiness;
pub mod reason;
pub mod restorable_backup;
pub mod rollout;
pub mod sabotage;
pub mod schedule;
pub mod server_checks;
mod server_phase;
pub mod service;
pub mod shared;
pub mod shared_config;
pub mod site_handover;
pub mod stopwatch;
pub mod streaming_diagnosis;
pub mod time;
pub mod timeline_mark;
pub mod timing;
pub mod upgrade_replacement;
pub mod view;
pub mod watchdog;
mod wire_names;

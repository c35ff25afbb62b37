//! Table-driven tests of the core: node decisions, coordinator decisions, the promotion gate (the checks before a new
//! primary is chosen), and the effect of commands on the replicated state.
//!
//! `docs/glossary.md` defines the protocol terms, and `fixtures` the helpers that most tests use.
#![cfg(test)]

mod adoption;
mod apply;
mod bootstrap;
mod candidates;
mod catch_up;
mod cluster_record;
mod combinations;
mod coordinator;
mod copying;
mod evidence;
mod fixtures;
mod former_primary;
mod handover;
mod handover_checks;
mod later_timelines;
mod leadership;
mod lost_majority;
mod mangled_reports;
mod node;
mod not_streaming;
mod observer;
mod pg_upgrade;
mod procedure_errors;
mod procedures;
mod promotion_gate;
mod rare_rules;
mod recovery;
mod removal;
mod restarts;
mod restore;
mod restoring_node;
mod rollout;
mod rollout_throttle;
mod scheduled_jobs;
mod serving_primary;
mod site;
mod slot_keeper;
mod slots;
mod standby_liveness;
mod stonith;
mod tags;
mod tenure;
mod timeline_marks;
mod unhealthy;
mod upgrade;
mod upgrade_inheritance;

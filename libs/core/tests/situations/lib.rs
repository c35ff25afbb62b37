//! Table-driven tests of the core: node decisions, coordinator decisions, the promotion gate, and the effect of
//! commands on the replicated state.
#![cfg(test)]

mod adoption;
mod unhealthy;
mod apply;
mod bootstrap;
mod candidates;
mod combinations;
mod coordinator;
mod copying;
mod scheduled_jobs;
mod evidence;
mod fixtures;
mod gate;
mod handover;
mod mangled_reports;
mod node;
mod pg_upgrade;
mod standby_liveness;
mod procedure_errors;
mod procedures;
mod tags;
mod recovery;
mod removal;
mod restarts;
mod restore;
mod restoring_node;
mod rollout;
mod rollout_throttle;
mod site;
mod slots;
mod not_streaming;
mod stonith;
mod upgrade;
mod upgrade_inheritance;

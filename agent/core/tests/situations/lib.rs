//! Table-driven tests of the core: node decisions, coordinator decisions, the promotion gate, and the effect of
//! commands on the replicated state.
#![cfg(test)]

mod adoption;
mod ailing;
mod apply;
mod bootstrap;
mod candidates;
mod combinations;
mod coordinator;
mod copying;
mod duties;
mod evidence;
mod fixtures;
mod gate;
mod handover;
mod mangled_reports;
mod node;
mod pg_upgrade;
mod presence;
mod procedure_errors;
mod procedures;
mod purpose;
mod recovery;
mod removal;
mod restarts;
mod restore;
mod restoring_node;
mod rollout;
mod rollout_pace;
mod site;
mod slots;
mod stalled;
mod stonith;
mod upgrade;
mod upgrade_inheritance;

//! Tables of situations: what a node's server does next, what the cluster commits next, what the gate says, and what a
//! command does to the replicated state.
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

//! Models the replication password (`driver/passwords.rs`, `driver/promote.rs`). A server accepts the password of the
//! last `ALTER ROLE` that it has replayed. A standby logs in with the password in its configuration.
//!
//! A new primary starts its term (an epoch) with a first commit, and accepts clients once its standbys have confirmed
//! it. They cannot do so while the primary rejects their password.

use super::Defect;
use crate::clock::{MS, Time};
use crate::postgres::RunState;
use crate::raft::index;
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, Secrets};
use agent_core::ids::Epoch;
use agent_core::view::Progress;
use redact::Secret;

/// A new primary sets the password without waiting further if its first commit takes this long.
const SLOW_FIRST_COMMIT: Time = 500 * MS;

/// Every `ALTER ROLE`, on any timeline, oldest first.
#[derive(Debug, Default)]
pub struct Roles(Vec<(WalPoint, Secret)>);

/// The memory of an agent's password task.
#[derive(Debug, Default)]
pub struct Task {
    /// The password that the agent has last configured.
    known: Option<Secret>,
    /// Since when a new primary has waited for its first commit to be acknowledged.
    first_commit_since: Option<Time>,
    /// The epoch after whose first commit this agent has set the password.
    password_set_in_epoch: Option<Epoch>,
}

impl World {
    /// Returns a command that changes the replication and rewind passwords to a new, unique value.
    pub fn rotation_command(&mut self) -> Command {
        let request = self.next_request_id();
        let password = Secret::from(format!("password-{}", request.0));
        Command::ChangeSecrets {
            request,
            secrets: Secrets {
                replication_password: password.clone(),
                rewind_password: password,
            },
            at: self.wall(),
        }
    }

    /// Reports a rotation once the agent has configured its passwords.
    pub fn rotation_progress(&self, node: usize) -> Option<Progress> {
        let state = self.state(node);
        let known = self.nodes[node].agent.as_ref()?.tasks.passwords.known.as_ref();
        let record = state.procedures.rotation_record()?;
        (known == Some(&state.secrets.replication_password)).then(|| Progress {
            rotation: Some(record.id),
            ..Progress::default()
        })
    }

    /// Returns whether `password` is that of the last `ALTER ROLE` that the node's server has replayed, or the initial
    /// password if there is none.
    pub fn accepts_password(&self, node: usize, password: &Secret) -> bool {
        let mut changes = self.effects.roles.0.iter().rev();
        let replayed = self.nodes[node].server.position().map(|point| WalPoint {
            lsn: self.replay_lsn(node),
            ..point
        });
        match changes
            .find(|(altered_at, _)| replayed.is_some_and(|replayed| self.wal.contains(replayed, *altered_at)))
        {
            Some((_, current)) => current == password,
            None => *password == Secret::default(),
        }
    }

    /// Configures the current password on the node's server, and runs `ALTER ROLE` on a primary that does not have it
    /// yet.
    pub(super) fn apply_passwords(&mut self, node: usize, state: &ClusterState) {
        let (now, wanted) = (self.now, &state.secrets.replication_password);
        // The agent knows the password from its start, even if the server is busy then.
        self.agent(node)
            .tasks
            .passwords
            .known
            .get_or_insert_with(|| wanted.clone());
        let server = &self.nodes[node].server;
        if server.hung_until > now || self.agent(node).job.is_some() {
            return;
        }
        let agent = self.agent(node);
        // `opening` is set while the first commit is pending, and `client_gate_epoch` once the primary accepts clients.
        let (client_gate_epoch, opening) = (agent.memory.client_gate_epoch, agent.opening.is_some());
        let task = &mut agent.tasks.passwords;
        // There are three occasions to run `ALTER ROLE`: the password has changed, a new primary's first commit is
        // slow, or a new primary has just begun to accept clients.
        let password_changed = task
            .known
            .replace(wanted.clone())
            .is_some_and(|known| known != *wanted);
        task.first_commit_since = task.first_commit_since.or(Some(now)).filter(|_| opening);
        let first_commit_is_slow = task
            .first_commit_since
            .is_some_and(|since| now - since >= SLOW_FIRST_COMMIT);
        let began_to_accept_clients =
            std::mem::replace(&mut task.password_set_in_epoch, client_gate_epoch) != client_gate_epoch;
        // This defect is a deliberate bug that the tests must detect.
        let first_commit_is_slow =
            first_commit_is_slow && self.plan.defect != Some(Defect::PasswordAfterFirstCommit);
        if password_changed {
            self.nodes[node].server.set_password(wanted);
        }
        let is_primary = self.nodes[node].server.run == RunState::Primary;
        if (password_changed || first_commit_is_slow || began_to_accept_clients)
            && is_primary
            && !self.accepts_password(node, wanted)
        {
            self.coverage.count("a primary changed the replication password");
            let point = self.commit_locally(node);
            self.effects.roles.0.push((point, wanted.clone()));
        }
    }

    /// Returns whether the primary accepts the current password, and every server has it in its configuration.
    pub(super) fn passwords_are_applied(&self) -> bool {
        let state = self.raft.newest();
        let wanted = &state.secrets.replication_password;
        let configured = |node: usize| self.nodes[node].server.options.password == *wanted;
        state
            .holder
            .is_some_and(|holder| self.accepts_password(index(holder), wanted))
            && (0..self.plan.data_nodes()).all(configured)
    }
}

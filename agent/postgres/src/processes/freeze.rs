//! Suspends a PostgreSQL server by freezing its Linux control group, as an alternative to killing it.
//!
//! A primary must stop acknowledging writes when its *lease*, the time-limited permission to be primary, expires. If it
//! is frozen instead of killed, it can later resume with its client sessions intact. See "Suspension" in
//! `docs/safety.md`. The methods extend `TreeKiller`, which already knows all processes of the server.

use super::cgroup::Cgroup;
use super::kill::TreeKiller;
use std::collections::BTreeSet;
use std::io;

impl TreeKiller {
    /// Returns the control group that contains the server. A server that the agent did not start may have none.
    fn server_group(&self) -> Option<Cgroup> {
        let is_in_use = |group: &Cgroup| group.members().is_ok_and(|members| !members.is_empty());
        self.target.groups().into_iter().find(is_in_use)
    }

    /// Whether the server has a control group to freeze.
    #[must_use]
    pub fn can_freeze(&self) -> bool {
        self.server_group().is_some()
    }

    /// Freezes every process of the server. Like SIGKILL, this takes effect before a process next returns from the
    /// kernel to user code.
    ///
    /// # Errors
    /// Fails if any process may still run. The caller must then kill the server.
    pub fn freeze(&self) -> io::Result<()> {
        let group = self
            .server_group()
            .ok_or_else(|| io::Error::other("it has no control group"))?;
        group.set_frozen(true)?;
        let processes = self.target.processes()?;
        let members: BTreeSet<i32> = group.members()?.into_iter().collect();
        match processes
            .iter()
            .find(|process| !members.contains(&process.pid) && process.still_alive())
        {
            Some(outside) => Err(io::Error::other(format!(
                "process {} is outside its control group",
                outside.pid
            ))),
            None => Ok(()),
        }
    }

    /// Lets a frozen server continue.
    pub fn thaw(&self) {
        for group in self.target.groups() {
            // A missing group has no processes. If a server stays frozen, it fails its health probes and is killed.
            let _ = group.set_frozen(false);
        }
    }
}

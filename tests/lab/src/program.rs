//! A handle to a program that runs on one of the lab's simulated hosts.
//!
//! A host is a set of Linux namespaces, which the program enters through `nsenter`. The program is therefore a child of
//! `nsenter`, not of this process. Its outer PID is the one that is visible from outside the host.

use std::process::{Child, ExitStatus};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result};
use nix::sys::signal::Signal;

use crate::DEADLINE;
use crate::condition::wait_until;
use crate::processes::{self, ProcessInfo};

/// A program started on a host.
#[derive(Debug)]
pub struct Program {
    name: String,
    /// The program's parent outside the host. It waits for the program and forwards its exit status.
    nsenter: Arc<Mutex<Child>>,
}

impl Program {
    pub(crate) fn new(name: String, nsenter: Arc<Mutex<Child>>) -> Program {
        Program { name, nsenter }
    }

    fn parent(&self) -> i32 {
        lock(&self.nsenter).id() as i32
    }

    /// Returns the program's outer PID, or `None` if it has exited.
    pub fn pid(&self) -> Option<i32> {
        let child = processes::children_of(self.parent())
            .into_iter()
            .find(ProcessInfo::alive)?;
        Some(child.pid)
    }

    /// Returns the exit status, or `None` if the program is still running.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        lock(&self.nsenter)
            .try_wait()
            .with_context(|| format!("cannot wait for {}", self.name))
    }

    /// Sends a signal to the program only, not to its children.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self
            .pid()
            .with_context(|| format!("{} is not running", self.name))?;
        processes::signal(pid, signal)?;
        if signal == Signal::SIGCONT || signal == Signal::SIGKILL {
            // `nsenter` stops itself when its child is stopped, and must run again to reap it.
            processes::signal(self.parent(), Signal::SIGCONT)?;
        }
        Ok(())
    }

    /// Waits until the program exits.
    ///
    /// # Errors
    ///
    /// Fails if it is still running after the lab's default timeout.
    pub async fn wait(&mut self) -> Result<ExitStatus> {
        let name = self.name.clone();
        let this = std::cell::RefCell::new(self);
        wait_until(&format!("{name} ends"), DEADLINE, || {
            let exit_status = this.borrow_mut().exit_status();
            async move { exit_status?.context("the program is still running") }
        })
        .await
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

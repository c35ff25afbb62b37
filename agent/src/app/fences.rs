//! Starts the *lease*, a primary's time-limited permission to accept writes, and the mechanisms that *fence* (stop) the
//! server when it expires. Three of them work even if the agent hangs:
//!
//! * The *guard* is a separate process that kills the server.
//! * The *kernel lease* is an nftables packet filter that blocks the server's traffic.
//! * The *watchdog* is a device that resets the machine.
//!
//! `Stonith` powers off other nodes through fence devices. A *witness* is a node without PostgreSQL.

use super::Agent;
use crate::driver::node::FencingLayers;
use crate::guard_command::GuardArguments;
use crate::lease::{self, Fences, Lease};
use crate::shutdown::StopTargets;
use agent_config::{FencePolicy, edited_parameters};
use agent_fencing::Fencer;
use agent_fencing::guard::{Guard, GuardProgram};
use agent_fencing::kernel_lease::{KernelLeaseSetup, TableId};
use agent_fencing::stonith::Stonith;
use agent_fencing::watchdog::{Device, KernelWatchdog, Watchdog, WatchdogLeaseView};
use agent_postgres::Instance;
use anyhow::Context;

/// The local server, unless this node is a witness, and the lease and fencing layers that guard it.
pub(super) struct LeasedServer {
    pub server: Option<(Instance, Fencer)>,
    pub lease: Lease,
    pub guards: FencingLayers,
}

impl Agent<'_> {
    /// Opens the server, and starts the lease thread with every mechanism that fences the server.
    pub(super) fn start_lease(&self, stop_targets: &StopTargets) -> anyhow::Result<LeasedServer> {
        let kernel_lease = self.start_kernel_lease()?;
        let server = self
            .config
            .postgres
            .as_ref()
            .map(|postgres| self.open_server(postgres, kernel_lease.handle().cloned()))
            .transpose()?;
        if let Some(((instance, _), postgres)) = server.as_ref().zip(self.config.postgres.as_ref()) {
            let edits = edited_parameters(self.file.path.clone(), postgres.parameters.clone());
            instance.observer().watch_node_file(edits);
            crate::volumes::record_continuously(instance.clone())
                .context("could not start a thread (check the thread limit)")?;
            // This is the only initialization, so `set` cannot fail.
            let _ = stop_targets.server.set(instance.clone());
        }
        let fences = Fences {
            fencer: server.as_ref().map(|(_, fencer)| fencer.clone()),
            guard: self.start_guard()?,
            kernel: kernel_lease.handle().cloned(),
        };
        // The promise is the time for which a voter supports no new primary after it has renewed a lease.
        let promise = self.config.bootstrap.timing.promise();
        let lease = lease::start(
            self.config.peer.listen,
            &self.config.node.state_dir,
            promise,
            self.incarnation,
            fences,
        )?;
        // An expired lease may freeze the server only without a watchdog, which must reset the machine when the lease
        // expires.
        if self.config.fencing.watchdog == agent_fencing::FencePolicy::Off {
            lease.allow_suspension(self.config.fencing.suspend);
        }
        let guards = FencingLayers {
            kernel_lease,
            watchdog: self.open_watchdog(&lease)?,
            stonith: Stonith::new(self.config.fencing.devices.clone()),
        };
        Ok(LeasedServer {
            server,
            lease,
            guards,
        })
    }

    /// Starts the guard process. Returns `None` on a witness.
    fn start_guard(&self) -> anyhow::Result<Option<Guard>> {
        let Some(postgres) = &self.config.postgres else {
            return Ok(None);
        };
        let program = GuardProgram {
            state_dir: self.config.node.state_dir.clone(),
            arguments: GuardArguments {
                state_dir: self.config.node.state_dir.clone(),
                data_dir: postgres.data_dir.clone(),
                cluster: self.config.cluster.name.clone(),
                node: self.config.node.name.clone(),
                log_level: self.config.log.level.clone(),
                log_format: self.config.log.format,
            }
            .as_command_line(),
        };
        let guard = Guard::start(program)
            .context("could not start the guard supervisor thread (check the thread limit)")?;
        Ok(Some(guard))
    }

    /// Starts the packet filter that blocks clients when the lease expires. It is off on a witness.
    fn start_kernel_lease(&self) -> anyhow::Result<KernelLeaseSetup> {
        // A witness needs this too, because a major upgrade redirects its HTTP port with nftables.
        agent_fencing::kernel_lease::remove_saved_copies()
            .context("could not start the thread that checks nftables (check the thread limit)")?;
        let Some(postgres) = &self.config.postgres else {
            return Ok(KernelLeaseSetup::Off);
        };
        let table_id = TableId::new(postgres.listen, &self.config.node.state_dir);
        let setup = KernelLeaseSetup::start(
            self.config.fencing.kernel_lease,
            table_id,
            agent_fencing::clock::read,
        )?;
        let report = setup.report();
        let state = report.state.name();
        tracing::info!(state, detail = report.detail, "kernel lease");
        Ok(setup)
    }

    /// Opens the watchdog if one is configured. Fails if it is `required` but unavailable.
    fn open_watchdog(&self, lease: &Lease) -> anyhow::Result<Option<Watchdog>> {
        let fencing = &self.config.fencing;
        let required = fencing.watchdog == FencePolicy::Required;
        if fencing.watchdog == FencePolicy::Off || self.config.is_witness() {
            return Ok(None);
        }
        let path = &fencing.watchdog_device;
        let device = KernelWatchdog::new(path);
        match device.check_available() {
            Err(error) if required => anyhow::bail!(
                "fencing.watchdog is \"required\", but device \"{}\" cannot be used: {error}; load a \
                 watchdog driver (softdog if there is no other), give this user write permission, or set \
                 fencing.watchdog = \"automatic\"",
                path.display()
            ),
            Err(error) => {
                tracing::warn!(device = %path.display(), %error, "watchdog device is not available")
            }
            Ok(()) => {}
        }
        let lease = lease.clone();
        let observe_lease = move || {
            // Read the clock first, so that the lease status is at least as new as the reading.
            let now = agent_fencing::clock::read();
            let status = lease.status();
            WatchdogLeaseView {
                now,
                epoch: status.epoch,
                renewed: status.renewed,
                fenced_epoch: status.fenced,
                timing: status.timing,
            }
        };
        Watchdog::start(
            Box::new(device),
            fencing.watchdog_timeout_s,
            required,
            observe_lease,
        )
        .map(Some)
        .context("could not start the watchdog thread (check the thread limit)")
    }
}

/// Removes the kernel lease's nftables table before the agent exits, unless the table still fences a server.
pub(super) async fn leave_kernel_lease(setup: &KernelLeaseSetup) {
    if let Some(lease) = setup.handle() {
        let removed = lease.wait_until_applied(lease.prepare_for_exit());
        // A leftover table is harmless, and must not delay the exit.
        let _ = tokio::time::timeout(std::time::Duration::from_millis(200), removed).await;
    }
}

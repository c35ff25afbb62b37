//! Sets up the kernel lease, the packet filter that blocks PostgreSQL's traffic before the primary's lease expires.
//! Whether it is used depends on the node's configuration and the machine's capabilities.

use super::error::KernelLeaseError;
use super::filter::{Clock, PacketFilter};
use super::table_id::TableId;
use super::worker::KernelLease;
use crate::FencePolicy;
use agent_core::time::ClockReading;
use agent_core::view::{FenceLayer, FenceLayerState};

/// The reason why an agent that requires a kernel lease cannot start.
#[derive(Debug, thiserror::Error)]
pub enum KernelLeaseStartError {
    #[error("could not set up the kernel lease: {0}")]
    Filter(#[from] KernelLeaseError),
    /// The worker thread could not be created.
    #[error("could not start the kernel lease thread: {0}; raise the thread limit")]
    Thread(std::io::Error),
}

/// The availability of the kernel lease on this node.
#[derive(Clone, Default)]
pub enum KernelLeaseSetup {
    /// The kernel passes client traffic only while the lease lasts.
    On(KernelLease),
    /// The kernel lease is disabled in the configuration.
    #[default]
    Off,
    /// The policy is `automatic`, but the machine does not support it. The server of a frozen agent then keeps
    /// replying.
    Missing(KernelLeaseError),
}

impl KernelLeaseSetup {
    /// Sets up the kernel lease as `policy` specifies. If it is off, removes any table that an earlier process has
    /// left. `read_clock` reads the lease clocks.
    ///
    /// # Errors
    /// With [`FencePolicy::Required`], every failure is an error. With [`FencePolicy::Automatic`], a lack of permission
    /// or kernel support is not.
    pub fn start(
        policy: FencePolicy,
        table_id: TableId,
        read_clock: fn() -> ClockReading,
    ) -> Result<KernelLeaseSetup, KernelLeaseStartError> {
        let filter = match policy {
            FencePolicy::Off => {
                remove_leftover(table_id, Box::new(read_clock))?;
                return Ok(KernelLeaseSetup::Off);
            }
            FencePolicy::Automatic | FencePolicy::Required => probe(&table_id, Box::new(read_clock))
                .and_then(|()| PacketFilter::attach(table_id, Box::new(read_clock))),
        };
        match filter {
            Ok(filter) => KernelLease::start(filter)
                .map(KernelLeaseSetup::On)
                .map_err(KernelLeaseStartError::Thread),
            Err(error @ (KernelLeaseError::NotPermitted | KernelLeaseError::Unsupported(_)))
                if policy == FencePolicy::Automatic =>
            {
                tracing::warn!(%error, "kernel lease is not available; client traffic is not blocked if the agent hangs");
                Ok(KernelLeaseSetup::Missing(error))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the handle, if the kernel lease is on.
    #[must_use]
    pub fn handle(&self) -> Option<&KernelLease> {
        match self {
            KernelLeaseSetup::On(lease) => Some(lease),
            KernelLeaseSetup::Off | KernelLeaseSetup::Missing(_) => None,
        }
    }
}

impl KernelLeaseSetup {
    /// Returns the state for `pgctl status`.
    #[must_use]
    pub fn report(&self) -> FenceLayer {
        let (state, detail) = match self {
            KernelLeaseSetup::On(lease) => {
                let status = lease.status();
                match status.last_error {
                    Some(last_error) => (FenceLayerState::Missing, last_error.to_string()),
                    None if status.protected => (FenceLayerState::On, String::new()),
                    None => (
                        FenceLayerState::On,
                        "other programs can remove the nftables table: the kernel is older than 6.9"
                            .to_owned(),
                    ),
                }
            }
            KernelLeaseSetup::Off => (FenceLayerState::Off, String::new()),
            KernelLeaseSetup::Missing(error) => (FenceLayerState::Missing, error.to_string()),
        };
        FenceLayer { state, detail }
    }
}

/// Tests whether a kernel lease works here, by creating a separate table with a timer and removing it. The table is
/// never armed, so no packet is affected.
///
/// # Errors
/// Returns [`KernelLeaseError::NotPermitted`] or [`KernelLeaseError::Unsupported`].
pub fn probe(table_id: &TableId, clock: Clock) -> Result<(), KernelLeaseError> {
    let mut filter = PacketFilter::attach(table_id.for_probe(), clock)?;
    let result = filter.try_timer();
    filter.remove()?;
    result
}

fn remove_leftover(table_id: TableId, clock: Clock) -> Result<(), KernelLeaseError> {
    match PacketFilter::find(table_id, clock) {
        Ok(Some(filter)) => {
            tracing::info!("removing the nftables table of the disabled kernel lease");
            filter.remove()
        }
        // If rules cannot be created here, none can have been left.
        Ok(None) | Err(KernelLeaseError::NotPermitted | KernelLeaseError::Unsupported(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

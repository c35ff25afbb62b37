//! Sets up the kernel lease according to the node's configuration and the machine's capabilities.

use super::error::KernelLeaseError;
use super::gate::{Clock, Gate};
use super::keeper::KernelLease;
use super::place::Place;
use crate::FencePolicy;
use agent_core::time::ClockReading;
use agent_core::view::{FenceLayer, FenceLayerState};

/// The reason why an agent that requires a kernel lease cannot start.
#[derive(Debug, thiserror::Error)]
pub enum KernelLeaseStartError {
    #[error("could not set up the kernel lease: {0}")]
    Gate(#[from] KernelLeaseError),
    /// The worker thread could not be created.
    #[error("could not start the kernel lease thread: {0}; raise the thread limit")]
    Thread(std::io::Error),
}

/// The availability of the kernel lease on this node.
#[derive(Clone, Default)]
pub enum KernelLeasing {
    /// The kernel passes client traffic only while the lease lasts.
    On(KernelLease),
    /// The kernel lease is disabled in the configuration.
    #[default]
    Off,
    /// The policy is `automatic`, but the machine does not support it. The server of a frozen agent then keeps
    /// replying.
    Missing(KernelLeaseError),
}

impl KernelLeasing {
    /// Sets up the kernel lease as `policy` specifies. If it is off, removes any table that an earlier process has
    /// left. `read` reads the lease clocks.
    ///
    /// # Errors
    /// With [`FencePolicy::Required`], every failure is an error. With [`FencePolicy::Automatic`], a lack of permission
    /// or kernel support is not.
    pub fn start(
        policy: FencePolicy,
        place: Place,
        read: fn() -> ClockReading,
    ) -> Result<KernelLeasing, KernelLeaseStartError> {
        let gate = match policy {
            FencePolicy::Off => {
                remove_leftover(place, Box::new(read))?;
                return Ok(KernelLeasing::Off);
            }
            FencePolicy::Automatic | FencePolicy::Required => {
                probe(&place, Box::new(read)).and_then(|()| Gate::attach(place, Box::new(read)))
            }
        };
        match gate {
            Ok(gate) => KernelLease::start(gate)
                .map(KernelLeasing::On)
                .map_err(KernelLeaseStartError::Thread),
            Err(error @ (KernelLeaseError::NotPermitted | KernelLeaseError::Unsupported(_)))
                if policy == FencePolicy::Automatic =>
            {
                tracing::warn!(%error, "kernel lease is not available; client traffic is not blocked if the agent hangs");
                Ok(KernelLeasing::Missing(error))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the handle, if the kernel lease is on.
    #[must_use]
    pub fn handle(&self) -> Option<&KernelLease> {
        match self {
            KernelLeasing::On(lease) => Some(lease),
            KernelLeasing::Off | KernelLeasing::Missing(_) => None,
        }
    }
}

impl KernelLeasing {
    /// Returns the state for `pgctl status`.
    #[must_use]
    pub fn report(&self) -> FenceLayer {
        let (state, detail) = match self {
            KernelLeasing::On(lease) => {
                let standing = lease.standing();
                match standing.trouble {
                    Some(trouble) => (FenceLayerState::Missing, trouble.to_string()),
                    None if standing.protected => (FenceLayerState::On, String::new()),
                    None => (
                        FenceLayerState::On,
                        "other programs can remove the nftables table: the kernel is older than 6.9"
                            .to_owned(),
                    ),
                }
            }
            KernelLeasing::Off => (FenceLayerState::Off, String::new()),
            KernelLeasing::Missing(error) => (FenceLayerState::Missing, error.to_string()),
        };
        FenceLayer { state, detail }
    }
}

/// Tests whether a kernel lease works here, by creating a separate table with a timer and removing it. The table is
/// never armed, so no packet is affected.
///
/// # Errors
/// Returns [`KernelLeaseError::NotPermitted`] or [`KernelLeaseError::Unsupported`].
pub fn probe(place: &Place, clock: Clock) -> Result<(), KernelLeaseError> {
    let mut gate = Gate::attach(place.beside(), clock)?;
    let tried = gate.try_timer();
    gate.remove()?;
    tried
}

fn remove_leftover(place: Place, clock: Clock) -> Result<(), KernelLeaseError> {
    match Gate::find(place, clock) {
        Ok(Some(gate)) => {
            tracing::info!("removing the nftables table of the disabled kernel lease");
            gate.remove()
        }
        // If rules cannot be created here, none can have been left.
        Ok(None) | Err(KernelLeaseError::NotPermitted | KernelLeaseError::Unsupported(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

//! Powers off another node's machine (STONITH) through the configured fence devices.
//!
//! Invariant: a proof is issued only if the device reports that the machine is off, in reply to a status query sent
//! after the power-off request.

mod excerpt;
#[cfg(test)]
mod fuzz_tests;
mod http;
mod program;
#[cfg(test)]
mod tests;

use crate::{FenceDevice, FenceMethod};
use std::time::{Duration, Instant};

pub use agent_core::api_states::Power;

/// The delay between status queries while waiting for the machine to be off.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of one request to a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceReply {
    /// `None` for a power-off request, which reports no state.
    pub power: Option<Power>,
    /// The program's exit code; `None` for HTTP.
    pub exit_code: Option<i32>,
    /// The end of the device's output, without secrets.
    pub output: String,
}

/// The reason why a device operation failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeviceError {
    /// No device is configured for that node.
    #[error("no fence device is configured for node \"{0}\"; add one to fencing.devices on every node")]
    NoDevice(String),
    /// The program could not be started.
    #[error("could not start fence program \"{program}\": {detail}")]
    NotStarted { program: String, detail: String },
    /// The operation did not finish within the deadline.
    #[error("{device}: action \"{action}\" timed out after {} s", deadline.as_secs_f32())]
    Timeout {
        device: String,
        action: &'static str,
        deadline: Duration,
    },
    /// The device reported a failure.
    #[error(
        "{device}: action \"{action}\" failed with {cause}{}",
        excerpt::as_message_suffix(output)
    )]
    Failed {
        device: String,
        action: &'static str,
        cause: String,
        output: String,
    },
    /// The device accepted the power-off request, but the machine stays on.
    #[error("{device}: the power-off request was accepted, but {} s later the device reports that the machine \
         is on", after.as_secs_f32())]
    StaysOn { device: String, after: Duration },
}

/// The proof that a machine is off.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PowerOffProof {
    /// The device that was used, without secrets.
    pub device: String,
    pub exit_code: Option<i32>,
    pub output: String,
}

/// The fence devices in this node's configuration.
#[derive(Debug, Default)]
pub struct Stonith {
    devices: Vec<FenceDevice>,
}

impl Stonith {
    /// Uses these devices, in this order.
    #[must_use]
    pub fn new(devices: Vec<FenceDevice>) -> Stonith {
        Stonith { devices }
    }

    /// Queries the power state of `node` from its first device that responds. Changes nothing.
    ///
    /// # Errors
    /// Fails if there is no device, or with the last device's error if none responds.
    pub async fn status(
        &self,
        node: &str,
        deadline: Duration,
    ) -> Result<(Power, PowerOffProof), DeviceError> {
        let mut last_error = DeviceError::NoDevice(node.to_owned());
        for device in self.devices_for(node) {
            match device.query_status(deadline).await {
                Ok((power, reply)) => return Ok((power, device.proof(reply))),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Powers off the machine of `node`, and returns the device's confirmation. Idempotent.
    ///
    /// # Errors
    /// Fails if there is no device, or if none confirms within `deadline`, which applies to each device separately.
    pub async fn power_off(&self, node: &str, deadline: Duration) -> Result<PowerOffProof, DeviceError> {
        let mut last_error = DeviceError::NoDevice(node.to_owned());
        for device in self.devices_for(node) {
            tokio::time::sleep(device.delay).await;
            match device.power_off(deadline).await {
                Ok(proof) => return Ok(proof),
                Err(error) => {
                    tracing::warn!(node, %error, "fence device could not power off the machine");
                    last_error = error;
                }
            }
        }
        Err(last_error)
    }

    fn devices_for<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a FenceDevice> {
        self.devices.iter().filter(move |device| device.node == node)
    }
}

impl FenceDevice {
    async fn power_off(&self, deadline: Duration) -> Result<PowerOffProof, DeviceError> {
        let begun = Instant::now();
        self.request_power_off(deadline).await?;
        loop {
            let remaining = deadline.saturating_sub(begun.elapsed());
            if remaining.is_zero() {
                let (device, after) = (self.display_name(), deadline);
                return Err(DeviceError::StaysOn { device, after });
            }
            let (power, reply) = self.query_status(remaining).await?;
            if power == Power::Off {
                return Ok(self.proof(reply));
            }
            tokio::time::sleep(STATUS_POLL_INTERVAL.min(remaining)).await;
        }
    }

    async fn request_power_off(&self, deadline: Duration) -> Result<DeviceReply, DeviceError> {
        match &self.method {
            FenceMethod::Agent { .. } | FenceMethod::Command { .. } => {
                program::request_power_off(self, deadline).await
            }
            FenceMethod::Http(call) => http::request_power_off(call, deadline).await,
        }
    }

    async fn query_status(&self, deadline: Duration) -> Result<(Power, DeviceReply), DeviceError> {
        match &self.method {
            FenceMethod::Agent { .. } | FenceMethod::Command { .. } => {
                program::query_status(self, deadline).await
            }
            FenceMethod::Http(call) => http::query_status(call, deadline).await,
        }
    }

    /// Returns the device's name for messages, without secrets.
    fn display_name(&self) -> String {
        match &self.method {
            FenceMethod::Agent { program, .. } | FenceMethod::Command { program, .. } => {
                program.display().to_string()
            }
            FenceMethod::Http(call) => redact::text(&call.url),
        }
    }

    fn proof(&self, reply: DeviceReply) -> PowerOffProof {
        PowerOffProof {
            device: self.display_name(),
            exit_code: reply.exit_code,
            output: reply.output,
        }
    }
}

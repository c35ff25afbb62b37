//! Powers off another node's machine (STONITH) through the configured fence devices.
//!
//! Invariant: a proof is issued only if the device reports that the machine is off, in reply to a status query sent
//! after the power-off request.

mod excerpt;
mod http;
#[cfg(test)]
mod noise_tests;
mod program;
#[cfg(test)]
mod tests;

use crate::{FenceDevice, FenceMethod};
use std::time::{Duration, Instant};

/// The delay between status queries while waiting for the machine to be off.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// A machine's power state, as reported by a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    On,
    Off,
}

/// The result of one request to a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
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
    #[error("{device}: action \"{doing}\" timed out after {} s", deadline.as_secs_f32())]
    TooLate {
        device: String,
        doing: &'static str,
        deadline: Duration,
    },
    /// The device reported a failure.
    #[error("{device}: action \"{doing}\" failed with {how}{}", excerpt::quoted(output))]
    Failed {
        device: String,
        doing: &'static str,
        how: String,
        output: String,
    },
    /// The device accepted the power-off request, but the machine stays on.
    #[error("{device}: the power-off request was accepted, but {} s later the device reports that the machine \
         is on", after.as_secs_f32())]
    StaysOn { device: String, after: Duration },
}

/// The proof that a machine is off.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Off {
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
    pub async fn status(&self, node: &str, deadline: Duration) -> Result<(Power, Off), DeviceError> {
        let mut last = DeviceError::NoDevice(node.to_owned());
        for device in self.of(node) {
            match device.ask(deadline).await {
                Ok((power, answer)) => return Ok((power, device.proof(answer))),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Powers off the machine of `node`, and returns the device's confirmation. Idempotent.
    ///
    /// # Errors
    /// Fails if there is no device, or if none confirms within `deadline`, which applies to each device separately.
    pub async fn turn_off(&self, node: &str, deadline: Duration) -> Result<Off, DeviceError> {
        let mut last = DeviceError::NoDevice(node.to_owned());
        for device in self.of(node) {
            tokio::time::sleep(device.delay).await;
            match device.turn_off(deadline).await {
                Ok(off) => return Ok(off),
                Err(error) => {
                    tracing::warn!(node, %error, "fence device could not power off the machine");
                    last = error;
                }
            }
        }
        Err(last)
    }

    fn of<'a>(&'a self, node: &'a str) -> impl Iterator<Item = &'a FenceDevice> {
        self.devices.iter().filter(move |device| device.node == node)
    }
}

impl FenceDevice {
    async fn turn_off(&self, deadline: Duration) -> Result<Off, DeviceError> {
        let begun = Instant::now();
        self.order(deadline).await?;
        loop {
            let left = deadline.saturating_sub(begun.elapsed());
            if left.is_zero() {
                let (device, after) = (self.shown(), deadline);
                return Err(DeviceError::StaysOn { device, after });
            }
            let (power, answer) = self.ask(left).await?;
            if power == Power::Off {
                return Ok(self.proof(answer));
            }
            tokio::time::sleep(ASK_AGAIN.min(left)).await;
        }
    }

    async fn order(&self, deadline: Duration) -> Result<Answer, DeviceError> {
        match &self.method {
            FenceMethod::Agent { .. } | FenceMethod::Command { .. } => program::order(self, deadline).await,
            FenceMethod::Http(call) => http::order(call, deadline).await,
        }
    }

    async fn ask(&self, deadline: Duration) -> Result<(Power, Answer), DeviceError> {
        match &self.method {
            FenceMethod::Agent { .. } | FenceMethod::Command { .. } => program::ask(self, deadline).await,
            FenceMethod::Http(call) => http::ask(call, deadline).await,
        }
    }

    /// Returns the device's name for messages, without secrets.
    fn shown(&self) -> String {
        match &self.method {
            FenceMethod::Agent { program, .. } | FenceMethod::Command { program, .. } => {
                program.display().to_string()
            }
            FenceMethod::Http(call) => agent_core::redact::text(&call.url),
        }
    }

    fn proof(&self, answer: Answer) -> Off {
        Off {
            device: self.shown(),
            exit_code: answer.exit_code,
            output: answer.output,
        }
    }
}

//! What a node reports about the mechanisms that stop its server when the lease expires.

use crate::wire_names::wire_names;
use serde::{Deserialize, Serialize};

/// The mechanisms that fence the server at the lease deadline if the agent cannot. For display only: `Timing::fence_ms`
/// assumes the slowest mechanism, so it holds even if the others are missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencingReport {
    /// The separate process that kills the server.
    pub guard: FenceLayer,
    /// The packet filter that blocks clients when its kernel timer expires.
    pub kernel_lease: FenceLayer,
}

/// The status of one fencing mechanism.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceLayer {
    pub state: FenceLayerState,
    /// A message about what is missing or limited; empty if there is no problem.
    pub detail: String,
}

/// Whether a fencing mechanism is working.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FenceLayerState {
    On,
    /// Disabled in the configuration.
    Off,
    /// Enabled, but not working.
    Missing,
}

wire_names!(FenceLayerState {
    On => "on",
    Off => "off",
    Missing => "missing",
});

/// The status of a node's watchdog, the device that resets the machine when keepalives stop.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchdogReport {
    /// Whether the node may be promoted only with a watchdog.
    pub required: bool,
    /// The device's timeout (`W`) in seconds.
    pub timeout_s: u64,
    pub state: WatchdogState,
    /// A message that names the device, or explains why there is none.
    pub detail: String,
}

/// The state of a watchdog device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WatchdogState {
    /// The device resets the machine unless it receives keepalives.
    Armed,
    /// The device is available, and will be armed when this node holds the lease.
    Ready,
    /// The device is missing, or the lease timing parameters cannot accommodate it.
    Absent,
}

wire_names!(WatchdogState {
    Armed => "armed",
    Ready => "ready",
    Absent => "absent",
});

//! The logic of the watchdog thread. An armed watchdog device resets the machine unless it receives a keepalive within
//! its timeout. `agent_core::watchdog` decides when to arm the device, send a keepalive or disarm it. This module
//! executes those decisions and handles device failures.
//!
//! The device must reset a hung primary's machine before the other agents (the voters) allow a failover. Keepalives are
//! therefore sent only for a limited time, the keepalive window, after each renewal of the primary's lease.
//!
//! During a major upgrade, the agents of the old and the new cluster share the machine's one device. `DeviceClaim` says
//! whether this agent's cluster serves clients, and so needs it. The *handover* is the time in which the other agent
//! has yet to close the device.

use super::{Device, DeviceClaim, WatchdogLeaseView};
use agent_core::ids::Epoch;
use agent_core::time::ClockReading;
use agent_core::timing::Timing;
use agent_core::view::{WatchdogReport, WatchdogState};
use agent_core::watchdog::{LeaseObservation, WatchdogAction, decide};
use std::time::Duration;

/// The delay before a failed device is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long the other agent of a major upgrade may take to close the device, before that counts as a failure.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct WatchdogWorker {
    pub(super) claim: DeviceClaim,
    /// Set while the other agent holds the device: the end of [`HANDOVER_TIMEOUT`].
    handover_deadline: Option<ClockReading>,
    device: Box<dyn Device>,
    /// The device's timeout in seconds: the requested one, or the effective one once the device is armed.
    timeout_s: u64,
    /// Whether `fencing.watchdog` is `required`.
    required: bool,
    /// The epoch (the numbered tenure of a primary) for which the device is armed, if it is.
    armed: Option<Epoch>,
    /// Computed by the next step if `None`, which it is at the start and after `timeout_s` has changed.
    limits: Option<KeepaliveLimits>,
    failure: Option<DeviceFailure>,
}

/// The last device error.
struct DeviceFailure {
    message: String,
    /// The device is not tried again before this time.
    retry_at: ClockReading,
}

/// How long after a renewal keepalives may be sent, for the current timing parameters.
#[derive(Clone, Copy)]
struct KeepaliveLimits {
    timing: Timing,
    /// `None` if the device's timeout does not fit `timing`.
    keepalive_window: Option<Duration>,
    last_change: Option<TimingChange>,
}

/// A change of the timing parameters. New parameters apply only to renewals sent afterward. Until such a renewal is
/// confirmed, the voters may allow a failover as early as the old parameters permit.
#[derive(Clone, Copy)]
struct TimingChange {
    at: ClockReading,
    /// The keepalive window before the change.
    previous_window: Option<Duration>,
}

impl WatchdogWorker {
    pub(super) fn new(device: Box<dyn Device>, timeout_s: u64, required: bool) -> WatchdogWorker {
        // A missing device is recorded with a retry time of zero, because it may appear before the first attempt to arm
        // it.
        let missing = device.check_available().err();
        let failure = missing.map(|error| DeviceFailure {
            message: describe_device_error(&device.name(), &error),
            retry_at: ClockReading::default(),
        });
        WatchdogWorker {
            claim: DeviceClaim::Sole,
            handover_deadline: None,
            device,
            timeout_s,
            required,
            armed: None,
            limits: None,
            failure,
        }
    }

    /// Arms the device, sends a keepalive or disarms it, as the current state of the lease requires.
    pub(super) fn step(&mut self, lease: &WatchdogLeaseView) {
        let keepalive_window = self.keepalive_window(lease);
        if !self.serves_clients() {
            self.handover_deadline = None;
            if self.armed.is_none() {
                return;
            }
            if self.claim == DeviceClaim::Yielded {
                return self.close("the other cluster serves clients");
            }
            // The server may still have clients, so the armed device must keep getting its keepalives.
        }
        // `renewed` is when the last confirmed renewal was sent, and `fenced_epoch` is the latest epoch whose server is
        // known to have stopped.
        let observation = LeaseObservation {
            now: lease.now,
            renewed: lease.renewed.map(|sent| (lease.epoch, sent)),
            fenced: lease.fenced_epoch,
            keepalive_window,
        };
        match decide(self.armed, &observation) {
            WatchdogAction::Idle => {}
            WatchdogAction::Arm(epoch) => self.arm(epoch, lease),
            WatchdogAction::Keepalive(epoch) => match self.device.keepalive() {
                Ok(()) => self.armed = Some(epoch),
                Err(error) => {
                    tracing::error!(device = self.device.name(), %error, "could not send a keepalive to the watchdog; this machine will be reset");
                }
            },
            WatchdogAction::Disarm => self.close("no longer needed"),
        }
    }

    fn serves_clients(&self) -> bool {
        matches!(self.claim, DeviceClaim::Sole | DeviceClaim::Serving)
    }

    /// Returns whether `error` only means that the other agent has not closed the device yet. The first such error
    /// starts the `HANDOVER_TIMEOUT`.
    fn awaits_handover(&mut self, error: &std::io::Error, now: ClockReading) -> bool {
        let is_held_by_other_agent =
            self.claim == DeviceClaim::Serving && error.kind() == std::io::ErrorKind::ResourceBusy;
        if !is_held_by_other_agent {
            return false;
        }
        let deadline = *self.handover_deadline.get_or_insert(now.plus(HANDOVER_TIMEOUT));
        !now.any_reached(deadline)
    }

    /// Disarms the device for a clean stop of the agent.
    pub(super) fn stop(&mut self) {
        if self.armed.is_some() {
            self.close("agent is stopping");
        }
    }

    /// Describes the watchdog for status output. A device that has failed, or whose timeout does not fit the lease
    /// timing, is reported as absent.
    pub(super) fn report(&self) -> WatchdogReport {
        let name = self.device.name();
        let timing_mismatch = self
            .limits
            .filter(|limits| limits.keepalive_window.is_none())
            .map(|limits| describe_timing_mismatch(&limits.timing, self.timeout_s));
        let (state, detail) = match (self.armed, &self.failure, timing_mismatch) {
            (Some(_), ..) => (WatchdogState::Armed, name),
            (None, Some(failure), _) => (WatchdogState::Absent, failure.message.clone()),
            (None, None, Some(why)) => (WatchdogState::Absent, why),
            (None, None, None) => (WatchdogState::Ready, name),
        };
        WatchdogReport {
            // The cluster without clients must be able to promote a standby without the device.
            required: self.required && self.serves_clients(),
            timeout_s: self.timeout_s,
            state,
            detail,
        }
    }

    /// Updates `limits` for the current timing, and returns how long after a renewal keepalives may be sent. After a
    /// timing change, the shorter of the old and the new window applies until a later renewal is confirmed.
    fn keepalive_window(&mut self, lease: &WatchdogLeaseView) -> Option<Duration> {
        let timeout_s = self.timeout_s;
        let limits = self.limits.get_or_insert_with(|| KeepaliveLimits {
            timing: lease.timing,
            keepalive_window: lease.timing.watchdog_keepalive_window(timeout_s),
            last_change: None,
        });
        // The timing has changed, so remember the window that applied until now.
        if limits.timing != lease.timing {
            let change = TimingChange {
                at: lease.now,
                previous_window: limits.effective(),
            };
            *limits = KeepaliveLimits {
                timing: lease.timing,
                keepalive_window: lease.timing.watchdog_keepalive_window(timeout_s),
                last_change: Some(change),
            };
        }
        // Forget the old window once a renewal that was sent after the change is confirmed. A `ClockReading` has two
        // clocks, and `all_reached` requires both to agree.
        if let (Some(change), Some(sent)) = (limits.last_change, lease.renewed)
            && sent.all_reached(change.at)
        {
            limits.last_change = None;
        }
        limits.effective()
    }

    /// Arms the device, unless it has failed recently. Disarms it again if its actual timeout does not fit the lease
    /// timing.
    fn arm(&mut self, epoch: Epoch, lease: &WatchdogLeaseView) {
        if let Some(failure) = &self.failure
            && !lease.now.any_reached(failure.retry_at)
        {
            return;
        }
        let name = self.device.name();
        let effective_s = match self.device.arm(self.timeout_s) {
            Ok(effective_s) => effective_s,
            Err(error) if self.awaits_handover(&error, lease.now) => return,
            Err(error) => return self.record_failure(describe_device_error(&name, &error), lease.now),
        };
        self.armed = Some(epoch);
        if effective_s != self.timeout_s {
            self.adopt_timeout(effective_s, &lease.timing);
        }
        // `adopt_timeout` has closed the device again if its timeout does not fit.
        if self.armed.is_none() {
            let mismatch = describe_timing_mismatch(&lease.timing, effective_s);
            return self.record_failure(format!("{name}: {mismatch}"), lease.now);
        }
        tracing::info!(device = name, timeout_s = effective_s, %epoch, "the watchdog is armed");
        self.failure = None;
        self.handover_deadline = None;
    }

    /// Adopts the timeout that the device has chosen in place of the requested one. Disarms the device if that leaves
    /// no keepalive window.
    fn adopt_timeout(&mut self, timeout_s: u64, timing: &Timing) {
        self.timeout_s = timeout_s;
        self.limits = None;
        if timing.watchdog_keepalive_window(timeout_s).is_none() {
            self.close("timeout is too long");
        }
    }

    fn record_failure(&mut self, message: String, now: ClockReading) {
        tracing::error!(failed = message, "could not arm the watchdog");
        self.failure = Some(DeviceFailure {
            message,
            retry_at: now.plus(RETRY_DELAY),
        });
    }

    /// Disarms the device by closing it. If that fails, the device stays armed.
    fn close(&mut self, why: &str) {
        match self.device.close() {
            Ok(()) => {
                tracing::info!(device = self.device.name(), why, "the watchdog is closed");
                self.armed = None;
            }
            Err(error) => {
                tracing::error!(device = self.device.name(), %error, "could not close the watchdog; this machine will be reset");
            }
        }
    }
}

impl KeepaliveLimits {
    /// Returns the shorter of the current and the previous window, or `None` if the device's timeout does not fit one
    /// of the two timings.
    fn effective(&self) -> Option<Duration> {
        match self.last_change {
            Some(change) => Some(self.keepalive_window?.min(change.previous_window?)),
            None => self.keepalive_window,
        }
    }
}

fn describe_device_error(name: &str, error: &std::io::Error) -> String {
    format!("{name}: {error}; check fencing.watchdog_device and fencing.watchdog_timeout_s")
}

fn describe_timing_mismatch(timing: &Timing, timeout_s: u64) -> String {
    let violations: Vec<String> = timing
        .watchdog_check(timeout_s)
        .into_iter()
        .filter(|check| !check.holds)
        .map(|check| format!("{}: {}", check.rule, check.arithmetic))
        .collect();
    format!(
        "watchdog timeout does not fit the lease timing: {}",
        violations.join("; ")
    )
}

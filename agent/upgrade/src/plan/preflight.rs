//! Keeps the `Start` RPC from beginning an upgrade that the checks of the `Plan` RPC would block, whichever client
//! sends it.

use agent_core::api_states::CheckVerdict;
use agent_ports::grpc_error::refuse;
use parking_lot::Mutex;
use proto::upgrade::{PlanReply, PlanRequest};
use std::time::{Duration, Instant};
use tonic::{Code, Status};

/// How long a passed plan is reused. The checks visit every database, and clients usually run them just before.
const VALID_FOR: Duration = Duration::from_secs(60);

/// The last plan, if it passed.
#[derive(Default)]
pub(crate) struct PassedPlan(Mutex<Option<(PlanRequest, PlanReply, Instant)>>);

impl PassedPlan {
    pub(crate) fn remember(&self, request: PlanRequest, reply: &PlanReply) {
        let passed = reject_blocked(reply)
            .is_ok()
            .then(|| (request, reply.clone(), Instant::now()));
        *self.0.lock() = passed;
    }

    /// Returns the cached reply, if the same `request` has passed recently. A result is used once.
    pub(crate) fn take(&self, request: &PlanRequest) -> Option<PlanReply> {
        let last = self.0.lock().take();
        let (passed, reply, at) = last?;
        (passed == *request && at.elapsed() < VALID_FOR).then_some(reply)
    }
}

pub(crate) fn reject_blocked(reply: &PlanReply) -> Result<(), Status> {
    let blocking = reply
        .checks
        .iter()
        .filter(|check| CheckVerdict::parse(&check.verdict) == CheckVerdict::Block);
    let ids: Vec<&str> = blocking.map(|check| check.id.as_str()).collect();
    if ids.is_empty() {
        return Ok(());
    }
    Err(refuse(
        Code::FailedPrecondition,
        "upgrade-blocked",
        format!("these checks block the upgrade: {}", ids.join(", ")),
        "Run `pgctl upgrade plan` for the details, and fix the problems marked BLOCK.",
    ))
}

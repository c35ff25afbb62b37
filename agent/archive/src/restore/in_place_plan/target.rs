//! The recovery target of an in-place restore (point-in-time recovery of the running cluster), in its three forms: as
//! the operator gave it (`Requested`), in the replicated state (`RestoreTarget`), and for planning (`RecoveryTarget`).

use agent_core::cluster::{RestorePoint, RestoreTarget, StopPoint};
use repository::{RecoveryTarget, RestorePlan, show_time, show_time_exactly};

/// A recovery target as the operator gave it. The replicated state holds times in milliseconds only, so the
/// microseconds are kept separately.
pub(crate) struct Requested {
    pub target: RestoreTarget,
    /// The microseconds to add to a target time.
    pub microseconds: u16,
}

impl Requested {
    /// Returns the target in the form that the `repository` crate plans with, in which a time is in microseconds.
    pub(crate) fn point(&self) -> RecoveryTarget {
        match &self.target.point {
            RestorePoint::Immediate => RecoveryTarget::Immediate,
            RestorePoint::Time(ms) => {
                RecoveryTarget::Time(ms.saturating_mul(1_000).saturating_add(self.microseconds.into()))
            }
            RestorePoint::Lsn(lsn) => RecoveryTarget::Lsn(*lsn),
            RestorePoint::Xid(xid) => RecoveryTarget::Xid(*xid),
            RestorePoint::Name(name) => RecoveryTarget::Name(name.clone()),
        }
    }
}

/// Returns a target that can mean nothing but `stop`.
pub(super) fn exact_lsn_target(planned: &RestorePlan, stop: StopPoint) -> RestoreTarget {
    RestoreTarget {
        point: RestorePoint::Lsn(stop.next_record.unwrap_or(stop.last_record)),
        exclusive: stop.next_record.is_some(),
        backup: Some(planned.backup.clone()),
        timeline: Some(planned.timeline),
    }
}

/// A target time that was replaced by the LSN at which it stops.
pub(super) struct ConvertedTime {
    pub target: RestoreTarget,
    /// A line for the plan's description.
    pub explanation: String,
}

/// Converts a target time with microseconds to an LSN, because the replicated state cannot hold them. Returns `None`
/// for any other target.
pub(super) fn convert_exact_time(requested: &Requested, planned: &RestorePlan) -> Option<ConvertedTime> {
    let RecoveryTarget::Time(us) = requested.point() else {
        return None;
    };
    if requested.microseconds == 0 {
        return None;
    }
    let target = exact_lsn_target(planned, planned.stop?);
    // An exclusive target omits a commit at exactly that time, so it is one microsecond earlier.
    let last_included_us = us - i64::from(requested.target.exclusive);
    let explanation = format!(
        "stops     {}, the first commit after {}",
        describe_target(&target),
        show_time_exactly(last_included_us)
    );
    Some(ConvertedTime { target, explanation })
}

pub(crate) fn describe_target(target: &RestoreTarget) -> String {
    let before = if target.exclusive { "just before " } else { "" };
    match &target.point {
        RestorePoint::Immediate => "the end of the backup".to_owned(),
        RestorePoint::Time(ms) => format!("{before}{}", show_time(*ms)),
        RestorePoint::Lsn(lsn) => format!("{before}{lsn}"),
        RestorePoint::Xid(xid) => format!("{before}transaction {xid}"),
        RestorePoint::Name(name) => format!("restore point {name}"),
    }
}

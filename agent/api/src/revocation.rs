//! Decides whether a user's credential is revoked, and ends response streams when a credential is revoked or expires.

use super::errors::unknown_outcome;
use super::request_state::RequestState;
use agent_core::cluster::CredentialRegistry;
use agent_core::time::WallTime;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;
use trust::join_token::{self, ANY_NODE};
use trust::{Caller, Role};

/// How often the credential of an idle stream is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether a revocation covers the caller's certificate. Names are DNS names, so case is ignored.
///
/// A revocation covers the certificates that pgctl issued for that name up to its time. An external CA may renew
/// certificates automatically. A newer certificate of such a CA is therefore valid only after the name has been
/// registered again.
pub fn is_revoked(registry: &CredentialRegistry, caller: &Caller) -> bool {
    let Some(name) = &caller.name else {
        return false;
    };
    if caller.role == Role::Joiner && join_token::is_name(name) {
        return is_revoked_token(registry, name);
    }
    registry.revoked.iter().any(|(revoked_name, revoked_at)| {
        revoked_name.eq_ignore_ascii_case(name)
            && caller.granted_ms <= revoked_at.0
            && !is_reinstated(registry, caller, name, *revoked_at)
    })
}

/// Returns whether the caller has a certificate of an external CA that is newer than the revocation of `name`, and that
/// name has been registered again.
fn is_reinstated(registry: &CredentialRegistry, caller: &Caller, name: &str, revoked_at: WallTime) -> bool {
    // `granted_ms` is the issue time that pgctl records in its own certificates. It is zero for an external CA's.
    let is_external = caller.granted_ms == 0;
    let is_renewed = caller.not_before_ms.is_some_and(|start| start > revoked_at.0);
    let mut grants = registry.granted.iter();
    is_external
        && is_renewed
        && grants
            .any(|(granted_name, grant)| granted_name.eq_ignore_ascii_case(name) && grant.at > revoked_at)
}

/// Returns whether `name` is a revoked join token. The issuer's clock is irrelevant: a token's name is never reused,
/// and a revocation of all tokens spares only those that were registered after it.
pub fn is_revoked_token(registry: &CredentialRegistry, name: &str) -> bool {
    let covers_token =
        |revoked_at: &WallTime| registry.granted.get(name).is_none_or(|it| it.at <= *revoked_at);
    join_token::is_name(name)
        && (registry.revoked.contains_key(name) || registry.revoked.get(ANY_NODE).is_some_and(covers_token))
}

/// Returns the time to record for a grant or revocation of `name`. It is later than the previous changes that concern
/// that name, even if an agent whose clock is ahead recorded them.
pub fn change_time(registry: &CredentialRegistry, name: &str, now: WallTime) -> WallTime {
    let covers = |all: &str, token: &str| all == ANY_NODE && join_token::is_name(token);
    let grants = registry.granted.iter().map(|(name, grant)| (name, &grant.at));
    grants
        .chain(&registry.revoked)
        .chain(&registry.joined)
        .filter(|(other, _)| other.eq_ignore_ascii_case(name) || covers(name, other) || covers(other, name))
        .map(|(_, at)| WallTime(at.0.saturating_add(1)))
        .fold(now, WallTime::max)
}

/// Forwards `body` while the caller's credential is valid, and then ends it with an error status. With
/// `reports_on_operation`, that status says that the operation may continue after the stream ends.
pub fn while_valid(
    body: Body,
    request_state: Arc<RequestState>,
    caller: Caller,
    reports_on_operation: bool,
) -> Body {
    // Each step yields a frame and the state for the next step. A state of `None` ends the stream.
    let frames = futures::stream::unfold(
        Some((body, request_state, caller)),
        move |stream_state| async move {
            let (mut body, request_state, caller) = stream_state?;
            loop {
                let frame_or_timeout = tokio::time::timeout(CHECK_INTERVAL, body.frame()).await;
                if let Err(mut status) = request_state.verify(&caller) {
                    if reports_on_operation {
                        status = unknown_outcome(format!("{}; the operation may continue", status.message()));
                    }
                    // gRPC sends the final status in the HTTP trailers.
                    let mut trailers = HeaderMap::new();
                    let added = status.add_header(&mut trailers);
                    let last_frame = added.map(|()| Frame::trailers(trailers));
                    return Some((last_frame, None));
                }
                // After a timeout, only check the credential again. `frame?` ends the stream when `body` ends.
                if let Ok(frame) = frame_or_timeout {
                    return Some((frame?, Some((body, request_state, caller))));
                }
            }
        },
    );
    Body::new(StreamBody::new(futures::StreamExt::fuse(frames)))
}

//! Ends response streams when a credential is revoked or expires.

use super::errors::unknown_outcome;
use super::request_state::RequestState;
use agent_core::cluster::CredentialRegistry;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use std::sync::Arc;
use std::time::Duration;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;
use trust::Caller;

/// How often the credential of an idle stream is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a revocation covers the caller's certificate. Names are DNS names, so case is ignored.
///
/// An external CA may renew certificates automatically. Its newer certificates therefore count only after the name
/// has been registered again.
pub fn is_revoked(accesses: &CredentialRegistry, caller: &Caller) -> bool {
    let Some(name) = &caller.name else {
        return false;
    };
    let mut revocations = accesses.revoked.iter();
    revocations.any(|(revoked, at)| {
        let mut grants = accesses.granted.iter();
        let registered = caller.granted_ms == 0
            && caller.not_before_ms.is_some_and(|start| start > at.0)
            && grants.any(|(granted, grant)| granted.eq_ignore_ascii_case(name) && grant.at > *at);
        revoked.eq_ignore_ascii_case(name) && caller.granted_ms <= at.0 && !registered
    })
}

/// Forwards `body` while the caller's credential is valid. `changes` is true if the stream reports on an operation,
/// which may continue after the stream ends.
pub fn while_valid(body: Body, visits: Arc<RequestState>, caller: Caller, changes: bool) -> Body {
    let frames = futures::stream::unfold(Some((body, visits, caller)), move |open| async move {
        let (mut body, visits, caller) = open?;
        loop {
            let next = tokio::time::timeout(CHECK_INTERVAL, body.frame()).await;
            if let Err(mut status) = visits.verify(&caller) {
                if changes {
                    status = unknown_outcome(format!("{}; the operation may continue", status.message()));
                }
                let mut trailers = HeaderMap::new();
                let added = status.add_header(&mut trailers);
                let end = added.map(|()| Frame::trailers(trailers));
                return Some((end, None));
            }
            if let Ok(frame) = next {
                return Some((frame?, Some((body, visits, caller))));
            }
        }
    });
    Body::new(StreamBody::new(futures::StreamExt::fuse(frames)))
}

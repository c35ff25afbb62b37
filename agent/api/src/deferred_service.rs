//! A placeholder for a gRPC service that is not available yet. Until the node belongs to a cluster, only the `Peer`
//! service, which other agents call, can serve requests.

use crate::Freshness;
use futures::future::BoxFuture;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

/// Responds with `UNAVAILABLE` until the real service is installed.
pub struct DeferredService<S> {
    service: Arc<OnceLock<S>>,
    waiting_for: watch::Receiver<Vec<String>>,
    freshness: Option<Freshness>,
    refusal: Option<Status>,
}

impl<S> Clone for DeferredService<S> {
    fn clone(&self) -> Self {
        DeferredService {
            service: self.service.clone(),
            waiting_for: self.waiting_for.clone(),
            freshness: self.freshness.clone(),
            refusal: self.refusal.clone(),
        }
    }
}

impl<S> DeferredService<S> {
    /// `waiting_for` has the reasons why the node has not joined a cluster, which are reported to clients.
    #[must_use]
    pub fn new(waiting_for: watch::Receiver<Vec<String>>) -> Self {
        DeferredService {
            service: Arc::default(),
            waiting_for,
            freshness: None,
            refusal: None,
        }
    }

    /// Creates a service that is never installed, and answers with `refusal`.
    #[must_use]
    pub fn refusing(refusal: Status) -> Self {
        DeferredService {
            refusal: Some(refusal),
            ..Self::new(watch::channel(Vec::new()).1)
        }
    }

    /// Refuses changes, and marks other responses, while the copy of the replicated state is outdated.
    #[must_use]
    pub fn with_freshness(mut self, freshness: &Freshness) -> Self {
        self.freshness = Some(freshness.clone());
        self
    }

    /// Forwards all further requests to `service`. Later calls are ignored.
    pub fn install(&self, service: S) {
        let _ = self.service.set(service);
    }

    /// Returns the response to a request that arrives before the service is installed.
    fn unavailable(&self) -> Status {
        if let Some(refusal) = &self.refusal {
            return refusal.clone();
        }
        let reasons = self.waiting_for.borrow().join("; ");
        let status = Status::unavailable(match reasons.is_empty() {
            true => "this agent is starting up".to_owned(),
            // The message travels in an HTTP/2 header, whose size is limited.
            false => format!("this agent does not belong to a cluster yet: {reasons:.2000}"),
        });
        // The client would mistake a rejection quoted from a peer for its own authentication failure.
        if trust::authentication_error(&status).is_some() {
            return Status::unavailable(
                "this agent does not belong to a cluster yet: another member rejected its \
                 credentials; check the agent's log",
            );
        }
        status
    }
}

impl<S: NamedService> NamedService for DeferredService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for DeferredService<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Some(service) = self.service.get() else {
            return Box::pin(std::future::ready(Ok(self.unavailable().into_http())));
        };
        let (mut service, freshness) = (service.clone(), self.freshness.clone());
        let path = request.uri().path().to_owned();
        Box::pin(async move {
            let is_stale = match freshness {
                Some(freshness) => match freshness.admit(&path).await {
                    Ok(is_current) => !is_current,
                    Err(status) => return Ok(status.into_http()),
                },
                None => false,
            };
            let mut response = service.call(request).await?;
            if is_stale {
                let value = http::HeaderValue::from_static("true");
                response.headers_mut().insert(proto::STALE_METADATA, value);
            }
            Ok(response)
        })
    }
}

//! The HTTP server for health checks, status and metrics.
//!
//! The server has its own OS thread and runtime and responds from memory, so that neither a busy agent nor a hung
//! PostgreSQL server delays it. Each response is a pure function of the latest [`HealthSnapshot`]
//! ([`agent_health`]). Only a check for the primary can wait, briefly, on the node that is being promoted.

use agent_health::{Endpoint, HealthResponse, HealthSnapshot, RequestTime, respond};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::collections::VecDeque;
use std::fmt::Write;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;
use trust::{AcceptedStream, OptionalTlsAcceptor};

/// Reads the clocks that a response depends on.
pub type Clock = Arc<dyn Fn() -> RequestTime + Send + Sync>;

/// Resource limits for unauthenticated clients.
#[derive(Debug, Clone, Copy)]
pub struct HttpLimits {
    /// The maximum number of concurrent connections. A further connection evicts the oldest, so idle clients cannot
    /// block a health check.
    pub connections: usize,
    /// The timeout for receiving the headers of a connection's next request.
    pub idle: Duration,
}

impl Default for HttpLimits {
    fn default() -> Self {
        HttpLimits {
            connections: 512,
            idle: Duration::from_secs(10),
        }
    }
}

/// The maximum size of the request line and headers, in bytes.
const HEAD_BYTES_MAX: usize = 16 * 1024;

/// How long a check waits for a promotion. The shipped HAProxy configuration allows a check 500 ms.
const PROMOTION_WAIT: Duration = Duration::from_millis(300);

const METHODS: HeaderValue = HeaderValue::from_static("GET, HEAD, OPTIONS");

/// The running server. Dropping it closes its port and its connections.
pub struct HttpServer {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl HttpServer {
    /// Starts serving on `listener` from the latest value of `snapshots`. If `tls_acceptor` is set, the port also
    /// accepts TLS.
    ///
    /// # Errors
    ///
    /// Fails if the thread or its runtime cannot be created.
    pub fn start(
        listener: TcpListener,
        tls_acceptor: Option<Arc<OptionalTlsAcceptor>>,
        limits: HttpLimits,
        snapshots: watch::Receiver<Arc<HealthSnapshot>>,
        clock: Clock,
    ) -> io::Result<HttpServer> {
        let address = listener.local_addr()?;
        listener.set_nonblocking(true)?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let listener = {
            let _entered = runtime.enter();
            tokio::net::TcpListener::from_std(listener)?
        };
        let (stop, stopped) = oneshot::channel();
        let responder = Arc::new(Responder {
            snapshots,
            clock,
            requests: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        });
        let thread = std::thread::Builder::new()
            .name("http".to_owned())
            .spawn(move || runtime.block_on(accept(listener, tls_acceptor, limits, responder, stopped)))?;
        Ok(HttpServer {
            address,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    /// Returns the listening address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // A panic in that thread has already been reported.
            let _ = thread.join();
        }
    }
}

async fn accept(
    listener: tokio::net::TcpListener,
    tls_acceptor: Option<Arc<OptionalTlsAcceptor>>,
    limits: HttpLimits,
    responder: Arc<Responder>,
    mut stopped: oneshot::Receiver<()>,
) {
    let mut open: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            _ = &mut stopped => return,
            accepted = listener.accept() => accepted,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "could not accept HTTP connection");
                // The process is probably out of file descriptors. Pause to avoid a busy loop.
                tokio::time::sleep(Duration::from_millis(50)).await;
                continue;
            }
        };
        // Responses are small, and a load balancer waits for each one.
        let _ = stream.set_nodelay(true);
        evict_oldest(&mut open, limits.connections);
        let responder = Arc::clone(&responder);
        let task = match tls_acceptor.clone() {
            None => tokio::spawn(serve_http(stream, limits.idle, responder)),
            Some(tls_acceptor) => tokio::spawn(async move {
                match tls_acceptor.accept(stream).await {
                    Ok(AcceptedStream::Plain(stream)) => serve_http(stream, limits.idle, responder).await,
                    Ok(AcceptedStream::Tls(stream)) => serve_http(stream, limits.idle, responder).await,
                    Err(error) => tracing::trace!(%error, "could not establish HTTP connection"),
                }
            }),
        };
        open.push_back(task.abort_handle());
    }
}

/// Closes the oldest connections until there is room for one more.
fn evict_oldest(open: &mut VecDeque<AbortHandle>, limit: usize) {
    // A handle keeps the memory of its finished task.
    while open.front().is_some_and(AbortHandle::is_finished) {
        open.pop_front();
    }
    if open.len() < limit {
        return;
    }
    open.retain(|connection| !connection.is_finished());
    while open.len() >= limit {
        if let Some(oldest) = open.pop_front() {
            oldest.abort();
        }
    }
}

async fn serve_http<S>(stream: S, idle: Duration, responder: Arc<Responder>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = service_fn(|request: Request<Incoming>| {
        let responder = Arc::clone(&responder);
        async move {
            if Endpoint::from_path(request.uri().path()) == Some(Endpoint::Primary) {
                responder.wait_for_promotion().await;
            }
            Ok::<_, !>(responder.handle(&request))
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(idle)
        // Simple clients shut down their write side before they read the response.
        .half_close(true)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        // Port scanners and disconnecting clients do not warrant a higher log level.
        tracing::trace!(%error, "HTTP connection closed unexpectedly");
    }
}

struct Responder {
    snapshots: watch::Receiver<Arc<HealthSnapshot>>,
    clock: Clock,
    requests: AtomicU64,
    /// The number of responses with a 5xx status.
    refused: AtomicU64,
}

impl Responder {
    /// If this node is being promoted, waits briefly until it is the primary. A load balancer then learns of it at
    /// once, instead of at its next check.
    async fn wait_for_promotion(&self) {
        let is_settled = |snapshot: &Arc<HealthSnapshot>| !snapshot.is_being_promoted();
        if !is_settled(&self.snapshots.borrow()) {
            let mut snapshots = self.snapshots.clone();
            let _ = tokio::time::timeout(PROMOTION_WAIT, snapshots.wait_for(is_settled)).await;
        }
    }

    fn handle(&self, request: &Request<Incoming>) -> Response<Full<Bytes>> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let mut reply = if [Method::GET, Method::HEAD, Method::OPTIONS].contains(request.method()) {
            let snapshot = Arc::clone(&self.snapshots.borrow());
            // Read the clock after taking the snapshot, so that the snapshot is never newer than the reading.
            respond(
                request.uri().path(),
                request.uri().query().unwrap_or_default(),
                &snapshot,
                (self.clock)(),
            )
        } else {
            HealthResponse {
                status: 405,
                content_type: "application/json",
                body: r#"{"error":"this port only answers; use pgctl to change anything"}"#.to_owned(),
            }
        };
        if reply.status >= 500 {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        if request.uri().path() == "/metrics" {
            self.append_own_metrics(&mut reply.body);
        }
        // HEAD gets the length of the body that a GET would have; OPTIONS has none.
        let body = if *request.method() == Method::OPTIONS {
            String::new()
        } else {
            reply.body
        };
        let mut response = Response::new(Full::new(Bytes::from(body)));
        *response.status_mut() =
            StatusCode::from_u16(reply.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(reply.content_type));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if reply.status == 405 || *request.method() == Method::OPTIONS {
            headers.insert(ALLOW, METHODS);
        }
        response
    }

    fn append_own_metrics(&self, page: &mut String) {
        let requests = self.requests.load(Ordering::Relaxed);
        let refused = self.refused.load(Ordering::Relaxed);
        // Writing into a String cannot fail.
        let _ = write!(
            page,
            "# HELP pgctl_http_requests_total Requests to this port.\n\
             # TYPE pgctl_http_requests_total counter\n\
             pgctl_http_requests_total {requests}\n\
             # HELP pgctl_http_refusals_total Requests answered with 503.\n\
             # TYPE pgctl_http_refusals_total counter\n\
             pgctl_http_refusals_total {refused}\n"
        );
        if let Some(bytes) = agent_ports::hardening::heap_bytes() {
            let _ = write!(
                page,
                "# HELP pgctl_agent_heap_bytes Memory that the agent has allocated, with the allocator's per-thread caches.\n\
                 # TYPE pgctl_agent_heap_bytes gauge\n\
                 pgctl_agent_heap_bytes {bytes}\n"
            );
        }
    }
}

//! Sends requests to the cluster. Any agent can handle a request, so the agents are tried in turn.
//!
//! Every request that changes state carries a unique ID. If its response is lost, it can be resent to another agent
//! without being executed twice.
//!
//! An agent that has not caught up with a Raft leader marks its responses as *stale*. Such a response is used only if
//! no other agent has a current one.

use crate::failure::{FailedAttempt, Failure};
use crate::request_error::RequestError;
use crate::selected_cluster::Expectation;
use proto::control::control_client::ControlClient;
use proto::control::{Cluster, GetClusterRequest, Progress};
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status, Streaming};
use trust::{Connector, Trust};

/// A client for one agent's control service.
pub type Client = ControlClient<Channel>;

/// The maximum response size. It is large because older agents stored text of unlimited size, which must remain
/// readable.
const MAX_RESPONSE_BYTES: usize = 256 << 20;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);

/// How long to wait for an agent before printing a notice on standard error.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(2);

/// The rejection by an agent that has not loaded the cluster state yet. Released agents send the same text.
const STARTING_UP: &str = "this agent is starting up";
/// How long to repeat a request if the only agents that respond are starting up, as after `systemctl start`.
const STARTUP_WAIT: Duration = Duration::from_secs(5);

/// How long to keep reconnecting after the progress stream of a switchover or failover breaks.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// How often the agent behind a progress stream is asked whether it still responds.
const STREAM_PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A practically unlimited timeout, for requests whose duration grows with the database. The agent reports a stall
/// itself, and keepalives detect a lost agent.
pub const NO_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

/// The interval between keepalives during a request, and the timeout of each.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Whether a request changes state. For a write, a lost response means that the outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// Prefers an agent whose state is current, and otherwise warns.
    Read,
    /// Accepts only an agent whose state is current, because the response decides the command's result.
    Confirm,
    Write,
}

/// The agents to contact, with the timeout and credentials to use.
#[derive(Clone)]
pub struct Session {
    endpoints: Vec<String>,
    timeout: Duration,
    trust: Trust,
    /// The index of the agent that accepted the last write. It is tried first, because it has seen that write.
    first: Arc<AtomicUsize>,
    has_warned_stale: Arc<AtomicBool>,
    expected: Option<Arc<ExpectedCluster>>,
}

/// The cluster that the agents must belong to.
struct ExpectedCluster {
    expectation: Expectation,
    is_verified: AtomicBool,
}

impl Session {
    /// Creates a session with the agents at `endpoints`. `timeout` applies to each response.
    pub fn new(endpoints: Vec<String>, timeout: Duration, trust: Trust) -> Session {
        Session {
            endpoints,
            timeout,
            trust,
            first: Arc::default(),
            has_warned_stale: Arc::default(),
            expected: None,
        }
    }

    /// Makes the first request check which cluster the agents belong to.
    pub fn expecting(mut self, expectation: Expectation) -> Session {
        self.expected = Some(Arc::new(ExpectedCluster {
            expectation,
            is_verified: AtomicBool::new(false),
        }));
        self
    }

    /// Omits the check of [`Session::expecting`].
    pub fn unverified(mut self) -> Session {
        self.expected = None;
        self
    }

    /// Fails if the agents do not belong to the cluster that the command line selects.
    pub async fn verify(&self) -> Result<(), Failure> {
        if let Some(ExpectedCluster {
            expectation,
            is_verified,
        }) = self.expected.as_deref()
            && !is_verified.load(Ordering::Relaxed)
        {
            Box::pin(expectation.check(self)).await?;
            is_verified.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Asks the agents which cluster they belong to. The rest of the status can be outdated.
    pub async fn identify(&self) -> Result<Cluster, Failure> {
        let mut tried = Vec::new();
        for endpoint in &self.endpoints {
            let request = async {
                let mut client = control_client(self.connect(endpoint).await?);
                let reply =
                    tokio::time::timeout(self.timeout, client.get_cluster(GetClusterRequest {})).await;
                Ok::<_, RequestError>(reply.map_err(|_| RequestError::NoResponseWithin(self.timeout))??)
            };
            match request.await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(error) => tried.push(error.at(endpoint)),
            }
        }
        Err(Failure::Unreachable { tried })
    }

    /// Returns a session with the same credentials that contacts only `endpoint`.
    pub fn for_endpoint(&self, endpoint: String, timeout: Duration) -> Session {
        Session::new(vec![endpoint], timeout, self.trust.clone())
    }

    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns a session like this one that contacts only `endpoint`.
    pub fn only(&self, endpoint: &str) -> Session {
        Session {
            has_warned_stale: self.has_warned_stale.clone(),
            expected: self.expected.clone(),
            ..self.for_endpoint(endpoint.to_owned(), self.timeout)
        }
    }

    /// Returns one session for each agent. Together with this one, they warn only once about outdated state.
    pub fn each_agent(&self) -> Vec<Session> {
        self.endpoints
            .iter()
            .map(|endpoint| self.only(endpoint))
            .collect()
    }

    /// Raises the response timeout to at least `timeout`.
    pub fn with_min_timeout(mut self, timeout: Duration) -> Session {
        self.timeout = self.timeout.max(timeout);
        self
    }

    /// Generates a unique request ID.
    pub fn request_id() -> String {
        uuid::Uuid::new_v4().to_string()
    }

    /// Fetches the cluster's status.
    pub async fn cluster(&self) -> Result<Cluster, Failure> {
        self.call(Intent::Read, async |mut client| {
            client.get_cluster(GetClusterRequest {}).await
        })
        .await
    }

    /// Waits up to four seconds until every agent reports the result of a finished operation, that is, until
    /// `visible_index` reaches the Raft log index that the responding agent has applied now.
    pub async fn wait_until_visible(&self) {
        let (begun, mut target) = (Instant::now(), None);
        while let Ok(cluster) = self.cluster().await {
            let target = *target.get_or_insert(cluster.applied_index);
            if cluster.visible_index.is_none_or(|index| index >= target)
                || begun.elapsed() > Duration::from_secs(4)
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Calls the control service, trying each agent in turn until one responds.
    pub async fn call<T>(
        &self,
        intent: Intent,
        rpc: impl AsyncFn(Client) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.call_with_channel(intent, async |channel| rpc(control_client(channel)).await)
            .await
    }

    /// Like `call`, but passes the raw channel, for other gRPC services.
    pub async fn call_with_channel<T>(
        &self,
        intent: Intent,
        rpc: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        self.verify().await?;
        let deadline = Instant::now() + STARTUP_WAIT.min(self.timeout);
        loop {
            match self.try_each_agent(intent, &rpc).await {
                Err(Failure::Refused { message, .. })
                    if message == STARTING_UP && Instant::now() < deadline => {}
                result => return result,
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn try_each_agent<T>(
        &self,
        intent: Intent,
        rpc: &impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Failure> {
        let mut tried = Attempts::default();
        // The first stale response, with its endpoint.
        let mut stale = None;
        for (index, endpoint) in self.endpoints_in_order() {
            match with_wait_notice(endpoint, self.try_agent(endpoint, rpc)).await {
                Ok(response) if intent == Intent::Write => {
                    self.first.store(index, Ordering::Relaxed);
                    return Ok(response.into_inner());
                }
                Ok(response) if response.metadata().contains_key(proto::STALE_METADATA) => {
                    stale.get_or_insert((endpoint, response.into_inner()));
                }
                Ok(response) => return Ok(response.into_inner()),
                Err(error) => tried.record(endpoint, error)?,
            }
        }
        let Some((endpoint, response)) = stale else {
            return Err(tried.failure(intent));
        };
        self.accept_stale_state(intent, endpoint)?;
        Ok(response)
    }

    /// Returns each endpoint once, with its index, starting at the agent that accepted the last write.
    fn endpoints_in_order(&self) -> impl Iterator<Item = (usize, &String)> {
        let first = self.first.load(Ordering::Relaxed);
        self.endpoints
            .iter()
            .enumerate()
            .cycle()
            .skip(first)
            .take(self.endpoints.len())
    }

    async fn try_agent<T>(
        &self,
        endpoint: &str,
        rpc: &impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<Response<T>, AttemptError> {
        let channel = self.connect(endpoint).await.map_err(AttemptError::NotSent)?;
        match tokio::time::timeout(self.timeout, rpc(channel)).await {
            Ok(answer) => answer.map_err(AttemptError::from_status),
            Err(_) => Err(AttemptError::Lost(RequestError::NoResponseWithin(self.timeout))),
        }
    }

    /// Warns once that the agent at `endpoint` has outdated state, or fails if `intent` needs the current state.
    fn accept_stale_state(&self, intent: Intent, endpoint: &str) -> Result<(), Failure> {
        let message = format!(
            "the agent at {endpoint} has not caught up with a Raft leader, so its state may be outdated"
        );
        if intent == Intent::Confirm {
            return Err(Failure::refused("state-outdated", message));
        }
        if !self.has_warned_stale.swap(true, Ordering::Relaxed) {
            eprintln!("warning: {message}");
        }
        Ok(())
    }

    /// Opens a progress stream and follows it to its outcome, switching to another agent if the stream breaks.
    /// `on_progress` receives each message.
    pub async fn follow(
        &self,
        open: impl AsyncFn(Client) -> Result<Response<Streaming<Progress>>, Status>,
        mut on_progress: impl FnMut(&Progress) -> Result<(), Failure>,
    ) -> Result<Progress, Failure> {
        self.verify().await?;
        let began = Instant::now();
        let mut opened = false;
        loop {
            let mut tried = Attempts::default();
            for endpoint in &self.endpoints {
                match self
                    .follow_one(endpoint, &open, &mut on_progress, &mut opened)
                    .await
                {
                    Ok(end) => return Ok(end),
                    Err(FollowError::Callback(failure)) => return Err(failure),
                    Err(FollowError::Attempt(error)) => tried.record(endpoint, error)?,
                }
            }
            // If the request never reached an agent, there is no outcome to wait for.
            let may_have_arrived = opened || tried.sent;
            if !may_have_arrived || began.elapsed() > RECONNECT_TIMEOUT {
                return Err(tried.failure(Intent::Write));
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Follows the stream of one agent, and sets `opened` once the stream is open.
    async fn follow_one(
        &self,
        endpoint: &str,
        open: &impl AsyncFn(Client) -> Result<Response<Streaming<Progress>>, Status>,
        on_progress: &mut impl FnMut(&Progress) -> Result<(), Failure>,
        opened: &mut bool,
    ) -> Result<Progress, FollowError> {
        let client = control_client(self.connect(endpoint).await.map_err(AttemptError::NotSent)?);
        // A stream is silent during a long step, so only another request shows that its agent is gone.
        let mut silence = Box::pin(self.wait_until_unresponsive(client.clone()));
        let mut stream = match tokio::time::timeout(self.timeout, open(client)).await {
            Ok(response) => response.map_err(AttemptError::from_status)?.into_inner(),
            Err(_) => return Err(AttemptError::Lost(RequestError::NoResponse).into()),
        };
        *opened = true;
        loop {
            let message = tokio::select! {
                message = stream.message() => message,
                () = &mut silence => return Err(AttemptError::Lost(RequestError::NoResponse).into()),
            };
            let Some(progress) = message.map_err(AttemptError::from_status)? else {
                return Err(AttemptError::Lost(RequestError::StreamClosed).into());
            };
            on_progress(&progress).map_err(FollowError::Callback)?;
            if progress.outcome.is_some() {
                return Ok(progress);
            }
        }
    }

    async fn wait_until_unresponsive(&self, mut probe: Client) {
        loop {
            tokio::time::sleep(STREAM_PROBE_INTERVAL).await;
            let answer = tokio::time::timeout(self.timeout, probe.get_cluster(GetClusterRequest {}));
            if answer.await.is_err() {
                return;
            }
        }
    }

    /// Opens an authenticated channel to one agent.
    pub async fn connect(&self, endpoint: &str) -> Result<Channel, RequestError> {
        let target =
            Endpoint::from_shared(format!("http://{endpoint}")).map_err(RequestError::InvalidAddress)?;
        let target = target
            .connect_timeout(CONNECT_TIMEOUT)
            .http2_keep_alive_interval(KEEPALIVE)
            .keep_alive_timeout(KEEPALIVE);
        let connector = Connector::new(self.trust.clone());
        match tokio::time::timeout(CONNECT_TIMEOUT, connector.connect(&target)).await {
            Ok(Ok(channel)) => Ok(channel),
            Ok(Err(error)) => Err(match trust::authentication_error(&error) {
                Some(reason) => RequestError::Authentication(reason),
                None => RequestError::Connect(error),
            }),
            Err(_) => Err(RequestError::ConnectTimeout),
        }
    }
}

fn control_client(channel: Channel) -> Client {
    Client::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES)
}

/// Returns whether the agent predates the method. An agent that checks roles reserves unknown methods for other agents,
/// in the words of its release.
pub fn is_unknown_method(status: &Status) -> bool {
    let is_reserved = ["requires role \"agent\"", "needs the role agent"]
        .iter()
        .any(|words| status.message().contains(words));
    match status.code() {
        tonic::Code::Unimplemented => true,
        tonic::Code::PermissionDenied => is_reserved,
        _ => false,
    }
}

/// Awaits `work`, and prints a notice on standard error if the agent is slow.
async fn with_wait_notice<T>(endpoint: &str, work: impl Future<Output = T>) -> T {
    tokio::pin!(work);
    match tokio::time::timeout(WAIT_NOTICE_DELAY, &mut work).await {
        Ok(done) => done,
        Err(_) => {
            eprintln!("waiting for {endpoint} ...");
            work.await
        }
    }
}

/// The reason why a progress stream ended without an outcome.
enum FollowError {
    /// The caller's `on_progress` failed, which is final.
    Callback(Failure),
    Attempt(AttemptError),
}

impl From<AttemptError> for FollowError {
    fn from(error: AttemptError) -> FollowError {
        FollowError::Attempt(error)
    }
}

/// The reason why an attempt with one agent failed.
enum AttemptError {
    /// The request never reached the agent.
    NotSent(RequestError),
    /// The agent may have received the request.
    Lost(RequestError),
    /// The agent responded with an error.
    Rejected(Failure, tonic::Code),
}

impl AttemptError {
    fn from_status(status: Status) -> AttemptError {
        // A client that fails authentication has not submitted its request.
        if let Some(reason) = trust::authentication_error(&status) {
            return AttemptError::NotSent(RequestError::Authentication(reason));
        }
        match Failure::from_agent_status(&status) {
            Some(failure) => AttemptError::Rejected(failure, status.code()),
            None if status.code() == tonic::Code::Unimplemented => {
                AttemptError::NotSent(RequestError::Unsupported)
            }
            // A transport error has a source, whereas a status sent by an agent has none.
            None if std::error::Error::source(&status).is_none()
                && status.code() == tonic::Code::Unavailable =>
            {
                AttemptError::Rejected(Failure::refused("unavailable", status.message()), status.code())
            }
            None => AttemptError::Lost(status.into()),
        }
    }
}

/// The failed attempts of one request.
#[derive(Default)]
struct Attempts {
    failed: Vec<FailedAttempt>,
    /// Whether an agent may have received the request without responding.
    sent: bool,
    /// The latest error from an agent that was reachable but could not handle the request.
    rejection: Option<Failure>,
}

impl Attempts {
    /// Records a failed attempt. Returns an error if the agent's rejection is final.
    fn record(&mut self, endpoint: &str, error: AttemptError) -> Result<(), Failure> {
        match error {
            AttemptError::NotSent(error) => self.failed.push(error.at(endpoint)),
            AttemptError::Lost(error) => {
                self.sent = true;
                self.failed.push(error.at(endpoint));
            }
            // Another agent may succeed, if it can reach the Raft leader or belongs to the majority.
            AttemptError::Rejected(failure, tonic::Code::Unavailable) => self.rejection = Some(failure),
            AttemptError::Rejected(failure, _) => return Err(failure),
        }
        Ok(())
    }

    fn failure(self, intent: Intent) -> Failure {
        if self.sent && intent == Intent::Write {
            return Failure::Unknown {
                message: FailedAttempt::join(&self.failed),
                hint: "Check \"pgctl status\" and \"pgctl events\" before taking further action.".to_owned(),
            };
        }
        self.rejection
            .unwrap_or(Failure::Unreachable { tried: self.failed })
    }
}

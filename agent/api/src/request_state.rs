//! State that all requests share: credential checks, the rate limit and the audit log.

use super::audit_log::AuditLog;
use super::errors::refuse;
use agent_core::cluster::{Command, CredentialRegistry};
use agent_ports::Consensus;
use agent_ports::connections::ClientIdentity;
use parking_lot::Mutex;
use proto::control as wire;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;
use tonic::{Code, Status};
use trust::{Caller, Credentials};

/// The number of change requests that a client may send in a burst.
const RATE_BURST: f64 = 100.0;
/// The sustained rate of change requests per client.
const RATE_PER_SECOND: f64 = 5.0;
/// The number of tracked clients at which those without recent requests are dropped.
const MAX_TRACKED_CLIENTS: usize = 1_000;

/// The change that a request made, attached to the response for the audit log.
#[derive(Debug, Clone)]
pub struct AuditDetail(pub String);

impl AuditDetail {
    /// Describes a replicated command as JSON, without passwords.
    pub fn command(command: &Command) -> AuditDetail {
        let mut value = serde_json::to_value(command).unwrap_or_default();
        strip_passwords(&mut value);
        let Value::Object(mut fields) = value else {
            return AuditDetail(String::new());
        };
        // The audit record already has the method name and the time. `do` is the JSON field that names the command.
        let is_redundant = |name: &str| matches!(name, "do" | "request" | "at");
        fields.retain(|name, value| !is_redundant(name) && !value.is_null());
        match fields.is_empty() {
            true => AuditDetail(String::new()),
            false => AuditDetail(Value::Object(fields).to_string()),
        }
    }

    /// Describes the differences between two versions of the settings.
    pub fn settings(before: &wire::Settings, after: &wire::Settings) -> AuditDetail {
        let old: BTreeMap<&str, &str> = before
            .settings
            .iter()
            .map(|setting| (setting.key.as_str(), setting.value.as_str()))
            .collect();
        let mut changes: Vec<String> = Vec::new();
        for setting in &after.settings {
            let before = old.get(setting.key.as_str()).copied();
            if before != Some(&setting.value) {
                changes.push(format!(
                    "{}: {} -> {}",
                    setting.key,
                    before.unwrap_or("not set"),
                    setting.value
                ));
            }
        }
        let removed = before
            .settings
            .iter()
            .filter(|setting| !after.settings.iter().any(|other| other.key == setting.key));
        changes.extend(removed.map(|setting| format!("{}: {} -> not set", setting.key, setting.value)));
        AuditDetail(changes.join("; "))
    }
}

/// Removes every password field, so that none reaches the log.
fn strip_passwords(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.values_mut().for_each(strip_passwords);
            let is_empty_object = |value: &Value| value.as_object().is_some_and(serde_json::Map::is_empty);
            fields.retain(|name, value| !name.contains("password") && !is_empty_object(value));
        }
        Value::Array(values) => values.iter_mut().for_each(strip_passwords),
        _ => {}
    }
}

/// The rate limit of one client, as a token bucket.
struct Bucket {
    tokens: f64,
    updated_at: Instant,
}

impl Bucket {
    /// Returns the tokens that are available at `now`, including those added since the last update.
    fn tokens_at(&self, now: Instant) -> f64 {
        let elapsed = now.saturating_duration_since(self.updated_at).as_secs_f64();
        (self.tokens + elapsed * RATE_PER_SECOND).min(RATE_BURST)
    }
}

/// State shared by all API requests.
pub struct RequestState {
    pub(super) log: AuditLog,
    /// The agent's own credentials, against which callers are verified.
    credentials: Option<Arc<Credentials>>,
    secret_file: Option<PathBuf>,
    /// The issued and revoked user credentials.
    accesses: Mutex<CredentialRegistry>,
    /// By client identity.
    buckets: Mutex<BTreeMap<String, Bucket>>,
}

impl RequestState {
    /// `secret_file` contains the cluster secret that invited nodes receive.
    #[must_use]
    pub fn new(state_dir: &Path, secret_file: Option<PathBuf>) -> RequestState {
        RequestState {
            secret_file,
            log: AuditLog::new(state_dir),
            credentials: None,
            accesses: Mutex::default(),
            buckets: Mutex::default(),
        }
    }

    /// Sets the agent's credentials, against which connected users are verified again.
    #[must_use]
    pub fn with_credentials(self, credentials: Option<Arc<Credentials>>) -> RequestState {
        RequestState { credentials, ..self }
    }

    pub(super) fn secret_file(&self) -> Option<&Path> {
        self.secret_file.as_deref()
    }

    /// Tracks the cluster's revocations, and registers pending join tokens, until `stop` is set.
    pub async fn track_revocations(
        self: Arc<Self>,
        consensus: Arc<dyn Consensus>,
        mut stop: watch::Receiver<bool>,
    ) {
        let mut states = consensus.watch();
        let mut registering = Box::pin(super::pending_tokens::register(
            self.secret_file(),
            consensus.as_ref(),
        ));
        loop {
            self.set_accesses(&states.borrow_and_update().credentials);
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                never = &mut registering => match never {},
                _ = stop.wait_for(|stop| *stop) => return,
            }
        }
    }

    /// Replaces the known credentials and revocations.
    pub(super) fn set_accesses(&self, accesses: &CredentialRegistry) {
        self.accesses.lock().clone_from(accesses);
    }

    pub(super) fn is_revoked(&self, caller: &Caller) -> bool {
        let accesses = self.accesses.lock();
        super::revocation::is_revoked(&accesses, caller)
    }

    /// Fails if the caller's credential was revoked, has expired, or comes from a removed secret or CA.
    pub(super) fn verify(&self, caller: &Caller) -> Result<(), Status> {
        const HINT: &str = "Request a new credential from an administrator.";
        if self.is_revoked(caller) {
            return Err(refuse(
                Code::PermissionDenied,
                "access-revoked",
                "credential was revoked",
                HINT,
            ));
        }
        let Some(credentials) = &self.credentials else {
            return Ok(());
        };
        credentials
            .verify(caller, agent_ports::wall_time::stamp().0)
            .map_err(|error| refuse(Code::Unauthenticated, "access-expired", error.to_string(), HINT))
    }

    /// Takes one token from the client's rate limit, and returns whether one was available. This keeps a runaway
    /// program from flooding the Raft log.
    #[must_use]
    pub fn try_acquire_token(&self, identity: &ClientIdentity, now: Instant) -> bool {
        let mut buckets = self.buckets.lock();
        if buckets.len() >= MAX_TRACKED_CLIENTS {
            buckets.retain(|_, bucket| bucket.tokens_at(now) < RATE_BURST);
        }
        let client = identity.to_string();
        let available = buckets
            .get(&client)
            .map_or(RATE_BURST, |bucket| bucket.tokens_at(now));
        let allowed = available >= 1.0;
        let tokens = if allowed { available - 1.0 } else { available };
        buckets.insert(
            client,
            Bucket {
                tokens,
                updated_at: now,
            },
        );
        allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::SiteCommand;
    use agent_core::ids::RequestId;
    use agent_core::time::WallTime;
    use std::time::Duration;
    use trust::Role;

    /// Returns a client named Ann whose credential was issued at `granted_ms`.
    fn ann(granted_ms: u64) -> ClientIdentity {
        ClientIdentity {
            caller: Caller {
                role: Role::Operator,
                name: Some("ann".to_owned()),
                granted_ms,
                not_before_ms: None,
                chain: Vec::new(),
            },
            from: "10.0.0.9:4711".parse().expect("an address"),
        }
    }

    #[test]
    fn revocation_spares_later_credentials() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let request_state = RequestState::new(dir.path(), None);
        assert!(!request_state.is_revoked(&ann(5).caller));
        let mut accesses = CredentialRegistry::default();
        accesses.revoked.insert("ann".to_owned(), WallTime(7));
        request_state.set_accesses(&accesses);
        assert!(request_state.is_revoked(&ann(5).caller));
        assert!(
            request_state.is_revoked(&ann(0).caller),
            "a credential without an issue time is revoked"
        );
        assert!(!request_state.is_revoked(&ann(8).caller));
    }

    #[test]
    fn audit_detail_lists_changes_without_passwords() {
        let setting = |key: &str, value: &str| wire::Setting {
            key: key.to_owned(),
            value: value.to_owned(),
            ..wire::Setting::default()
        };
        let settings = |settings: Vec<wire::Setting>| wire::Settings {
            settings,
            ..wire::Settings::default()
        };
        let before = settings(vec![
            setting("sync_mode", "quorum"),
            setting("postgres.jit", "off"),
        ]);
        let after = settings(vec![
            setting("sync_mode", "strict"),
            setting("postgres.work_mem", "4MB"),
        ]);
        assert_eq!(
            AuditDetail::settings(&before, &after).0,
            "sync_mode: quorum -> strict; postgres.work_mem: not set -> 4MB; postgres.jit: off -> not set"
        );
        let request = RequestId("1".to_owned());
        let pause = Command::Pause {
            request: request.clone(),
            reason: "a test".to_owned(),
            at: WallTime(7),
            until: None,
        };
        assert_eq!(AuditDetail::command(&pause).0, r#"{"reason":"a test"}"#);
        let secrets = agent_ports::secrets::new_secrets();
        let change = Command::ChangeSecrets {
            request,
            secrets,
            at: WallTime(7),
        };
        assert_eq!(AuditDetail::command(&change).0, "");
        let site = agent_ports::source_conninfo::parse("host=a user=u password=hidden", "").expect("a site");
        let follow_command = Command::Site {
            request: None,
            action: SiteCommand::Follow { site },
            at: WallTime(7),
        };
        let changes = AuditDetail::command(&follow_command).0;
        assert!(
            changes.contains("follow") && !changes.contains("hidden"),
            "{changes}"
        );
    }

    #[test]
    fn rate_limit_applies_per_client() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let request_state = RequestState::new(dir.path(), None);
        let now = Instant::now();
        let taken = (0..1_000)
            .filter(|_| request_state.try_acquire_token(&ann(1), now))
            .count();
        assert_eq!(taken, 100);
        let bert = ClientIdentity {
            from: "10.0.0.10:4711".parse().expect("an address"),
            ..ann(1)
        };
        assert!(request_state.try_acquire_token(&bert, now));
        assert!(request_state.try_acquire_token(&ann(1), now + Duration::from_secs(1)));
    }
}

//! State that all requests share: credential checks, the rate limit and the audit log.

use super::audit_log::AuditLog;
use super::refusal::refuse;
use agent_core::cluster::{Accesses, Command};
use agent_ports::Consensus;
use agent_ports::links::Visitor;
use proto::control as wire;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use tokio::sync::watch;
use tonic::{Code, Status};
use trust::{Caller, Credentials};

/// The rate limit for change requests: a client's burst size, followed by the refill rate per second.
const AT_ONCE: f64 = 100.0;
const A_SECOND: f64 = 5.0;
/// The number of tracked clients at which those without recent requests are dropped.
const COUNTED: usize = 1_000;

/// The change that a request made, attached to the response for the audit log.
#[derive(Debug, Clone)]
pub struct Told(pub String);

impl Told {
    /// Describes a replicated command as JSON, without passwords.
    pub fn command(command: &Command) -> Told {
        match serde_json::to_value(command) {
            Ok(mut value) => {
                without_passwords(&mut value);
                let Value::Object(mut fields) = value else {
                    return Told(String::new());
                };
                // The audit record already has the method name and the time.
                let said = |name: &str| matches!(name, "do" | "request" | "at");
                fields.retain(|name, value| !said(name) && !value.is_null());
                match fields.is_empty() {
                    true => Told(String::new()),
                    false => Told(Value::Object(fields).to_string()),
                }
            }
            Err(_) => Told(String::new()),
        }
    }

    /// Describes the differences between two versions of the settings.
    pub fn settings(before: &wire::Settings, after: &wire::Settings) -> Told {
        let old: BTreeMap<&str, &str> = before
            .settings
            .iter()
            .map(|setting| (setting.key.as_str(), setting.value.as_str()))
            .collect();
        let mut told: Vec<String> = Vec::new();
        for setting in &after.settings {
            let before = old.get(setting.key.as_str()).copied();
            if before != Some(&setting.value) {
                told.push(format!(
                    "{}: {} -> {}",
                    setting.key,
                    before.unwrap_or("not set"),
                    setting.value
                ));
            }
        }
        let gone = before
            .settings
            .iter()
            .filter(|setting| !after.settings.iter().any(|other| other.key == setting.key));
        told.extend(gone.map(|setting| format!("{}: {} -> not set", setting.key, setting.value)));
        Told(told.join("; "))
    }
}

/// Removes every password field, so that none reaches the log.
fn without_passwords(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.values_mut().for_each(without_passwords);
            let says_nothing = |value: &Value| value.as_object().is_some_and(serde_json::Map::is_empty);
            fields.retain(|name, value| !name.contains("password") && !says_nothing(value));
        }
        Value::Array(values) => values.iter_mut().for_each(without_passwords),
        _ => {}
    }
}

/// State shared by all API requests.
pub struct Visits {
    pub(super) log: AuditLog,
    credentials: Option<Arc<Credentials>>,
    secret_file: Option<PathBuf>,
    accesses: Mutex<Accesses>,
    /// The token bucket of each client: remaining tokens and the time of the last update.
    left: Mutex<BTreeMap<String, (f64, Instant)>>,
}

impl Visits {
    /// `secret_file` contains the cluster secret that invited nodes receive.
    #[must_use]
    pub fn new(state_dir: &Path, secret_file: Option<PathBuf>) -> Visits {
        Visits {
            secret_file,
            log: AuditLog::new(state_dir),
            credentials: None,
            accesses: Mutex::default(),
            left: Mutex::default(),
        }
    }

    /// Sets the agent's credentials, against which connected users are verified again.
    #[must_use]
    pub fn with_credentials(self, credentials: Option<Arc<Credentials>>) -> Visits {
        Visits { credentials, ..self }
    }

    pub(super) fn secret_file(&self) -> Option<&Path> {
        self.secret_file.as_deref()
    }

    /// Tracks the cluster's revocations until `stop` is set.
    pub async fn keep_in_step(
        self: Arc<Self>,
        consensus: Arc<dyn Consensus>,
        mut stop: watch::Receiver<bool>,
    ) {
        let mut states = consensus.watch();
        loop {
            self.follow(&states.borrow_and_update().accesses);
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                _ = stop.wait_for(|stop| *stop) => return,
            }
        }
    }

    /// Replaces the known credentials and revocations.
    pub(super) fn follow(&self, accesses: &Accesses) {
        self.accesses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone_from(accesses);
    }

    pub(super) fn is_revoked(&self, caller: &Caller) -> bool {
        let accesses = self.accesses.lock().unwrap_or_else(PoisonError::into_inner);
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
    pub fn has_patience_with(&self, visitor: &Visitor, now: Instant) -> bool {
        let mut left = self.left.lock().unwrap_or_else(PoisonError::into_inner);
        let now_left = |(left, at): (f64, Instant)| {
            let since = now.saturating_duration_since(at).as_secs_f64();
            (left + since * A_SECOND).min(AT_ONCE)
        };
        if left.len() >= COUNTED {
            left.retain(|_, known| now_left(*known) < AT_ONCE);
        }
        let who = visitor.to_string();
        let has = left.get(&who).copied().map_or(AT_ONCE, now_left);
        let may = has >= 1.0;
        left.insert(who, (if may { has - 1.0 } else { has }, now));
        may
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::SiteAct;
    use agent_core::ids::RequestId;
    use agent_core::time::WallTime;
    use std::time::Duration;
    use trust::Role;

    fn ann(granted_ms: u64) -> Visitor {
        Visitor {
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
    fn an_access_counts_until_it_is_taken_back_and_a_later_one_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let visits = Visits::new(folder.path(), None);
        assert!(!visits.is_revoked(&ann(5).caller));
        let mut accesses = Accesses::default();
        accesses.revoked.insert("ann".to_owned(), WallTime(7));
        visits.follow(&accesses);
        assert!(visits.is_revoked(&ann(5).caller));
        assert!(visits.is_revoked(&ann(0).caller), "a credential without an issue time is revoked");
        assert!(!visits.is_revoked(&ann(8).caller));
    }

    #[test]
    fn what_has_changed_is_told_and_passwords_are_not() {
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
            Told::settings(&before, &after).0,
            "sync_mode: quorum -> strict; postgres.work_mem: not set -> 4MB; postgres.jit: off -> not set"
        );
        let request = RequestId("1".to_owned());
        let pause = Command::Pause {
            request: request.clone(),
            reason: "a test".to_owned(),
            at: WallTime(7),
            until: None,
        };
        assert_eq!(Told::command(&pause).0, r#"{"reason":"a test"}"#);
        let secrets = agent_ports::secrets::new_secrets();
        let change = Command::ChangeSecrets {
            request,
            secrets,
            at: WallTime(7),
        };
        assert_eq!(Told::command(&change).0, "");
        let site = agent_ports::other_site::read("host=a user=u password=hidden", "").expect("a site");
        let follow = Command::Site {
            request: None,
            act: SiteAct::Follow { site },
            at: WallTime(7),
        };
        let told = Told::command(&follow).0;
        assert!(told.contains("follow") && !told.contains("hidden"), "{told}");
    }

    #[test]
    fn somebody_who_asks_without_end_is_put_off_and_nobody_else() {
        let folder = tempfile::tempdir().expect("a folder");
        let visits = Visits::new(folder.path(), None);
        let now = Instant::now();
        let taken = (0..1_000)
            .filter(|_| visits.has_patience_with(&ann(1), now))
            .count();
        assert_eq!(taken, 100);
        let bert = Visitor {
            from: "10.0.0.10:4711".parse().expect("an address"),
            ..ann(1)
        };
        assert!(visits.has_patience_with(&bert, now));
        assert!(visits.has_patience_with(&ann(1), now + Duration::from_secs(1)));
    }
}

//! What people ask of this agent: whose access counts, and what is written down of it.
//!
//! What is more than a look is a line of `audit.log` in the agent's state directory, whatever comes of it. A file of that size is kept beside
//! the newest one.

use crate::links::Visitor;
use crate::ports::Consensus;
use agent_core::cluster::{Accesses, Command};
use proto::control as wire;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;
use tokio::sync::watch;
use trust::Caller;

const LARGEST: u64 = 8 << 20;
/// So many changes somebody may ask for at once, and so many more each second.
const AT_ONCE: f64 = 100.0;
const A_SECOND: f64 = 5.0;
/// So many are counted; whoever has asked for nothing lately is forgotten.
const COUNTED: usize = 1_000;

/// A request that was more than a look.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Visit {
    pub at_unix_ms: u64,
    pub by: String,
    pub from: String,
    pub method: String,
    /// What it was about: the command that came of it, or what has changed.
    #[serde(default)]
    pub what: String,
    /// `taken`, or why it was refused.
    pub outcome: String,
}

/// What a request was about, as the service that has answered it says.
#[derive(Debug, Clone)]
pub struct Told(pub String);

impl Told {
    /// A change, as the cluster keeps it.
    pub fn command(command: &Command) -> Told {
        match serde_json::to_value(command) {
            Ok(mut value) => {
                without_passwords(&mut value);
                let Value::Object(mut fields) = value else {
                    return Told(String::new());
                };
                // The method says what is done.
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

    /// Settings, before and after.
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

/// Nobody reads passwords in a log, whatever they belong to.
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

pub struct Visits {
    path: PathBuf,
    secret_file: Option<PathBuf>,
    revoked: Mutex<BTreeMap<String, u64>>,
    /// What each may ask for still, and when that was.
    left: Mutex<BTreeMap<String, (f64, Instant)>>,
    writing: Mutex<()>,
}

impl Visits {
    /// `secret_file`: what a node is given that was invited.
    #[must_use]
    pub fn new(state_dir: &Path, secret_file: Option<PathBuf>) -> Visits {
        Visits {
            secret_file,
            path: state_dir.join("audit.log"),
            revoked: Mutex::default(),
            left: Mutex::default(),
            writing: Mutex::default(),
        }
    }

    pub(super) fn secret_file(&self) -> Option<&Path> {
        self.secret_file.as_deref()
    }

    /// Whoever's access is taken back is refused from the next request on. Runs until `stop` says so.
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

    /// Goes by what the cluster says from now on.
    fn follow(&self, accesses: &Accesses) {
        let revoked = accesses.revoked.iter().map(|(name, at)| (name.clone(), at.0));
        *self.revoked.lock().unwrap_or_else(PoisonError::into_inner) = revoked.collect();
    }

    /// Whether somebody's access was taken back after it was granted. Who has the secret has a new one each time.
    #[must_use]
    pub fn is_revoked(&self, caller: &Caller) -> bool {
        let revoked = self.revoked.lock().unwrap_or_else(PoisonError::into_inner);
        let name = caller.name.as_ref();
        name.and_then(|name| revoked.get(name))
            .is_some_and(|at| caller.granted_ms <= *at)
    }

    /// Whether somebody may ask for one more change now: a program that has gone wild must not fill the log of the cluster.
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

    /// Writes a request down. Blocks on the disk.
    pub fn note(&self, visitor: &Visitor, method: &str, what: String, outcome: &str) {
        let visit = Visit {
            at_unix_ms: crate::wall_time::stamp().0,
            by: visitor.caller.to_string(),
            from: visitor.from.ip().to_string(),
            method: method.to_owned(),
            what,
            outcome: outcome.to_owned(),
        };
        if let Err(error) = self.append(&visit) {
            tracing::error!(%error, file = %self.path.display(), "could not write to the audit log; the request is recorded only in this log");
        }
    }

    fn append(&self, visit: &Visit) -> std::io::Result<()> {
        let _one_writer = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        if std::fs::metadata(&self.path).is_ok_and(|file| file.len() >= LARGEST) {
            std::fs::rename(&self.path, self.former())?;
        }
        let mut line = serde_json::to_vec(visit)?;
        line.push(b'\n');
        let mut options = OpenOptions::new();
        let mut file = options.append(true).create(true).mode(0o600).open(&self.path)?;
        file.write_all(&line)
    }

    fn former(&self) -> PathBuf {
        self.path.with_extension("log.1")
    }

    /// The newest `most` requests since then, oldest first. Blocks on the disk.
    ///
    /// # Errors
    /// A file is there and cannot be read.
    pub fn since(&self, unix_ms: u64, most: usize) -> std::io::Result<Vec<Visit>> {
        let mut found = Vec::new();
        for path in [self.former(), self.path.clone()] {
            let file = match std::fs::File::open(&path) {
                Ok(file) => file,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            for line in BufReader::new(file).lines() {
                // The last line of an agent that was killed may be half of one.
                let visit = serde_json::from_str::<Visit>(&line?).ok();
                found.extend(visit.filter(|visit| visit.at_unix_ms >= unix_ms));
            }
        }
        let too_many = found.len().saturating_sub(most);
        Ok(found.split_off(too_many))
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
        assert!(visits.is_revoked(&ann(0).caller), "it does not say since when");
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
        let secrets = crate::secrets::new_secrets();
        let change = Command::ChangeSecrets {
            request,
            secrets,
            at: WallTime(7),
        };
        assert_eq!(Told::command(&change).0, "");
        let site = crate::other_site::read("host=a user=u password=hidden", "").expect("a site");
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

    #[test]
    fn requests_are_read_back_and_half_a_line_harms_nobody() {
        let folder = tempfile::tempdir().expect("a folder");
        let visits = Visits::new(folder.path(), None);
        assert!(visits.since(0, 10).expect("there is none").is_empty());
        for method in ["Pause", "Resume", "Switchover"] {
            visits.note(&ann(1), method, String::new(), "taken");
        }
        let mut file = OpenOptions::new()
            .append(true)
            .open(folder.path().join("audit.log"))
            .expect("it is there");
        file.write_all(b"{\"at_un").expect("room");
        let newest = visits.since(0, 2).expect("readable");
        let methods: Vec<&str> = newest.iter().map(|visit| visit.method.as_str()).collect();
        assert_eq!(methods, ["Resume", "Switchover"]);
        assert_eq!(newest[0].by, "ann (operator)");
        assert!(visits.since(u64::MAX, 2).expect("readable").is_empty());
    }
}

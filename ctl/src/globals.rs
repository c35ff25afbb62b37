//! The command-line options that apply to every `pgctl` command, and the session with the agents that they configure.

use crate::failure::Failure;
use crate::output::Format;
use crate::session::Session;
use std::path::PathBuf;
use std::time::Duration;

/// The options that apply to every command.
#[derive(Debug)]
pub struct Globals {
    /// The agents to contact, as a comma-separated list of `host[:port]`.
    pub endpoint: Option<String>,
    /// The name under which the cluster's connection settings are saved in the context file.
    pub cluster: Option<String>,
    /// The file with the cluster secret or a credential.
    pub secret_file: Option<PathBuf>,
    pub plaintext: bool,
    pub output: Format,
    pub timeout: Duration,
}

impl Globals {
    /// Creates a session with the configured agents.
    ///
    /// # Errors
    /// Fails if the endpoints or credentials are invalid.
    pub fn session(&self) -> Result<Session, Failure> {
        let endpoints = crate::context::endpoints(self.endpoint.as_deref(), self.cluster.as_deref())?;
        let trust = crate::credentials::trust(
            self.secret_file.as_deref(),
            self.cluster.as_deref(),
            self.plaintext,
        )?;
        Ok(Session::new(endpoints, self.timeout, trust))
    }
}

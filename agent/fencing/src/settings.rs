//! The validated `[fencing]` settings that this crate acts on.

use anyhow::Context;
use pg_client::tls::Tls;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Whether a way to fence that not every machine has is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FencePolicy {
    Off,
    /// Where the machine permits it.
    Automatic,
    /// Without it the agent does not start, or its node is not promoted.
    Required,
}

impl FencePolicy {
    /// Every policy.
    pub const ALL: [FencePolicy; 3] = [FencePolicy::Off, FencePolicy::Automatic, FencePolicy::Required];

    /// The policy's name in the file.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            FencePolicy::Off => "off",
            FencePolicy::Automatic => "automatic",
            FencePolicy::Required => "required",
        }
    }
}

/// Something that can turn one node's machine off.
#[derive(Clone, PartialEq, Eq)]
pub struct FenceDevice {
    /// The name of the node that it turns off.
    pub node: String,
    /// How long to wait before it is used: of two nodes that would turn each other off, the one whose device has the
    /// delay loses.
    pub delay: Duration,
    pub method: FenceMethod,
}

/// How a device is driven.
#[derive(Clone, PartialEq, Eq)]
pub enum FenceMethod {
    /// A program that speaks the protocol of the ClusterLabs fence agents.
    Agent {
        program: PathBuf,
        options: BTreeMap<String, String>,
    },
    /// A program of the operator's own.
    Command {
        program: PathBuf,
        arguments: Vec<String>,
    },
    Http(Box<HttpCall>),
}

/// A device that is driven by HTTP.
#[derive(Clone, PartialEq, Eq)]
pub struct HttpCall {
    pub method: String,
    pub url: String,
    /// The status that says that the order was taken.
    pub expect: u16,
    pub status_url: String,
    /// The status that says that the machine is off, if the text below is there, too.
    pub status_expect: u16,
    pub status_contains: Option<String>,
    /// The only CAs that are trusted for HTTPS; `None` means the operating system's.
    pub ca_file: Option<PathBuf>,
    pub headers: BTreeMap<String, String>,
}

impl fmt::Debug for FenceDevice {
    /// Options and headers hold secrets, and stay out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match &self.method {
            FenceMethod::Agent { program, .. } | FenceMethod::Command { program, .. } => {
                program.display().to_string()
            }
            FenceMethod::Http(call) => agent_core::redact::text(&call.url),
        };
        write!(f, "FenceDevice({} by {what})", self.node)
    }
}

/// Whether an option or header of that name is likely to be a secret.
#[must_use]
pub fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ["pass", "secret", "token", "key", "auth", "cookie", "community"]
        .iter()
        .any(|word| name.contains(word))
}

/// Returns a verifier that checks the host name and trusts only the certificates in `file`.
///
/// # Errors
/// The file is unreadable or has no usable certificate.
pub fn load_ca_file(file: &Path) -> anyhow::Result<Tls> {
    let context = || format!("could not load CA file \"{}\"", file.display());
    let pem = limits::read(file).with_context(context)?;
    Tls::verifying(&String::from_utf8_lossy(&pem)).with_context(context)
}

//! The validated `[fencing]` settings. They configure how a failed primary is kept from accepting writes, including the
//! devices that can power off its machine.

use anyhow::Context;
use pg_client::tls::Tls;
use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Whether to use a fencing mechanism that not every machine supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FencePolicy {
    Off,
    /// Use it if the machine supports it.
    Automatic,
    /// Without it, the agent does not start or its node is not promoted.
    Required,
}

impl FencePolicy {
    pub const ALL: [FencePolicy; 3] = [FencePolicy::Off, FencePolicy::Automatic, FencePolicy::Required];

    /// Returns the policy's name in the configuration file.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            FencePolicy::Off => "off",
            FencePolicy::Automatic => "automatic",
            FencePolicy::Required => "required",
        }
    }
}

/// A device that can power off one node's machine.
#[derive(Clone, PartialEq, Eq)]
pub struct FenceDevice {
    /// The name of the node that it powers off.
    pub node: String,
    /// The delay before the device is used. If two nodes would power each other off, the one that must wait loses.
    pub delay: Duration,
    pub method: FenceMethod,
}

/// The way in which a device is controlled.
#[derive(Clone, PartialEq, Eq)]
pub enum FenceMethod {
    /// A program that speaks the protocol of the ClusterLabs fence agents.
    Agent {
        program: PathBuf,
        options: BTreeMap<String, String>,
    },
    /// A custom program.
    Command {
        program: PathBuf,
        arguments: Vec<String>,
    },
    Http(Box<HttpCall>),
}

/// A device that is controlled over HTTP.
#[derive(Clone, PartialEq, Eq)]
pub struct HttpCall {
    pub method: String,
    /// The URL of the power-off request, which is sent with the HTTP method `method`.
    pub url: String,
    /// The status code that confirms the power-off request.
    pub expect: u16,
    /// The URL of the status query, which is sent with `GET`.
    pub status_url: String,
    /// The status code that means that the machine is off, provided that the body includes `status_contains`.
    pub status_expect: u16,
    pub status_contains: Option<String>,
    /// The only CAs that are trusted for HTTPS; `None` means the operating system's.
    pub ca_file: Option<PathBuf>,
    pub headers: BTreeMap<String, String>,
}

impl fmt::Debug for FenceDevice {
    /// Omits options and headers, which contain secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = match &self.method {
            FenceMethod::Agent { program, .. } | FenceMethod::Command { program, .. } => {
                program.display().to_string()
            }
            FenceMethod::Http(call) => redact::text(&call.url),
        };
        write!(f, "FenceDevice({} by {target})", self.node)
    }
}

/// Returns whether an option or header of that name is likely to be a secret.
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

//! The identity and role of an authenticated client.

use rustls::pki_types::CertificateDer;
use std::fmt;
use std::time::SystemTime;

/// A client's permissions. Each role includes those listed before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// A node that is joining the cluster. It may fetch the cluster secret once.
    Joiner,
    /// Read-only access.
    Viewer,
    /// Routine operations: switchovers, pauses and backups.
    Operator,
    /// Changes to the cluster's configuration and membership.
    Admin,
    /// A cluster member. Only agents have this role.
    Agent,
}

impl Role {
    /// The roles that a credential can have.
    pub const GRANTABLE: [Role; 4] = [Role::Joiner, Role::Viewer, Role::Operator, Role::Admin];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Role::Joiner => "joiner",
            Role::Viewer => "viewer",
            Role::Operator => "operator",
            Role::Admin => "admin",
            Role::Agent => "agent",
        }
    }

    /// Returns the role with this name, if a credential can have it.
    #[must_use]
    pub fn parse_grantable(name: &str) -> Option<Role> {
        Role::GRANTABLE.into_iter().find(|role| role.name() == name)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The client of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub role: Role,
    /// The user's name. `None` for an authenticated agent.
    pub name: Option<String>,
    /// When a user's credential was issued, in milliseconds since 1970; 0 if the certificate does not record it.
    pub granted_ms: u64,
    /// The start of the certificate's validity period, in milliseconds since 1970.
    pub not_before_ms: Option<u64>,
    /// The certificates that a user presented. Empty for agents.
    pub chain: Vec<CertificateDer<'static>>,
}

/// The domain under which certificates name their owners. It is not in the public DNS, so no real host name can pass
/// for an identity.
const DOMAIN: &str = ".pgctl.internal";
/// Marks the subject alternative name that holds the issue time. The label is not a role, so that name cannot be
/// mistaken for a user's identity.
const GRANTED_AT_LABEL: &str = ".granted-ms";

impl Caller {
    /// The name in every agent's certificate. Clients expect it regardless of the address they connect to.
    pub(crate) const AGENT: &str = "agent.pgctl.internal";

    /// Returns the caller for a connection without authentication, which has full permissions.
    pub(crate) fn unauthenticated() -> Caller {
        Caller {
            role: Role::Agent,
            name: Some("unauthenticated client".to_owned()),
            granted_ms: 0,
            not_before_ms: None,
            chain: Vec::new(),
        }
    }

    /// Returns the subject alternative names for a new user certificate: the identity and the issue time, which
    /// defaults to the current time.
    #[allow(
        clippy::disallowed_methods,
        reason = "the issue time of a credential is a wall-clock time"
    )]
    pub(crate) fn certificate_names(name: &str, role: Role, issued: Option<SystemTime>) -> Vec<String> {
        let issued = issued
            .unwrap_or_else(SystemTime::now)
            .duration_since(SystemTime::UNIX_EPOCH);
        // A clock before 1970 gives an unknown issue time.
        let granted_ms = issued.map_or(0, |issued| issued.as_millis());
        vec![
            format!("{name}.{role}{DOMAIN}"),
            format!("{granted_ms}{GRANTED_AT_LABEL}{DOMAIN}"),
        ]
    }

    /// Extracts the identity from a verified certificate. Returns `None` if it contains none.
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> Option<Caller> {
        let not_before_ms = crate::not_before::not_before_ms(certificate);
        let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
        let mut names = certificate.valid_dns_names();
        let issue_time = |name: &str| {
            name.strip_suffix(DOMAIN)?
                .strip_suffix(GRANTED_AT_LABEL)?
                .parse()
                .ok()
        };
        let granted_ms = names.find_map(issue_time).unwrap_or_default();
        let caller = certificate.valid_dns_names().find_map(Caller::from_name)?;
        Some(Caller {
            granted_ms,
            not_before_ms,
            ..caller
        })
    }

    /// Parses a subject alternative name: the agents' name, or `USER.ROLE.pgctl.internal`.
    fn from_name(name: &str) -> Option<Caller> {
        if name == Caller::AGENT {
            return Some(Caller {
                role: Role::Agent,
                name: None,
                granted_ms: 0,
                not_before_ms: None,
                chain: Vec::new(),
            });
        }
        let (user, role) = name.strip_suffix(DOMAIN)?.rsplit_once('.')?;
        Some(Caller {
            role: Role::parse_grantable(role)?,
            name: Some(user.to_owned()),
            granted_ms: 0,
            not_before_ms: None,
            chain: Vec::new(),
        })
    }
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.name, self.role) {
            (Some(name), Role::Agent) => f.write_str(name),
            (Some(name), role) => write!(f, "{name} ({role})"),
            (None, _) => f.write_str("an agent"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_grant_no_role() {
        let names = Caller::certificate_names("ann", Role::Operator, None);
        assert_eq!(Caller::from_name(&names[1]), None);
        let read = Caller::from_name(&names[0]).expect("the generated name should parse");
        assert_eq!((read.role, read.name.as_deref()), (Role::Operator, Some("ann")));
        for name in [
            "ann.agent.pgctl.internal",
            "operator.pgctl.internal",
            "ann.operator.pgctl.internal.example.org",
            "ann.boss.pgctl.internal",
            "agent.example.org",
            "",
        ] {
            assert_eq!(Caller::from_name(name), None, "{name}");
        }
    }
}

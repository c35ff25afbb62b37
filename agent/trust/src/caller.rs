use rustls::pki_types::CertificateDer;
use std::fmt;
use std::time::SystemTime;

/// What somebody may do. Each role may do what those before it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// Be given the secret, once: a node that is to join.
    Joiner,
    /// Look.
    Viewer,
    /// Run the cluster from day to day: switchovers, pauses, backups.
    Operator,
    /// Change what the cluster is.
    Admin,
    /// Be part of it: only agents are.
    Agent,
}

impl Role {
    /// The roles that are granted.
    pub const GRANTED: [Role; 4] = [Role::Joiner, Role::Viewer, Role::Operator, Role::Admin];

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

    /// The role of that name, if it can be granted.
    #[must_use]
    pub fn granted(name: &str) -> Option<Role> {
        Role::GRANTED.into_iter().find(|role| role.name() == name)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Who is at the other end of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    pub role: Role,
    /// Of an agent: `None` if it has proved that it is one.
    pub name: Option<String>,
    /// When a person's access was granted, milliseconds since 1970; 0 where it does not say.
    pub granted_ms: u64,
    /// The start of the certificate's validity period, in milliseconds since 1970.
    pub not_before_ms: Option<u64>,
    /// The certificates that a user presented. Empty for agents.
    pub chain: Vec<CertificateDer<'static>>,
}

/// Below this name our certificates name their owners. No name server knows it, so that none can stand in for them.
const ZONE: &str = ".pgctl.internal";
/// No role, so that nobody is taken for a person of that name.
const GRANTED: &str = ".granted-ms";

impl Caller {
    /// The name in the certificate of every agent: whom clients expect, wherever they connect to.
    pub(crate) const AGENT: &str = "agent.pgctl.internal";

    /// Whoever connects where nobody is asked: may do everything.
    pub(crate) fn unasked() -> Caller {
        Caller {
            role: Role::Agent,
            name: Some("unauthenticated client".to_owned()),
            granted_ms: 0,
            not_before_ms: None,
            chain: Vec::new(),
        }
    }

    /// The names in a person's certificate that is made now: whose it is, and since when.
    #[allow(
        clippy::disallowed_methods,
        reason = "the time of a grant, which is compared with that of its end"
    )]
    pub(crate) fn certificate_names(name: &str, role: Role) -> Vec<String> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        // A clock before 1970 says nothing.
        let granted_ms = now.map_or(0, |now| now.as_millis());
        vec![
            format!("{name}.{role}{ZONE}"),
            format!("{granted_ms}{GRANTED}{ZONE}"),
        ]
    }

    /// Whose certificate it is; it has been verified. `None` if it names nobody.
    pub(crate) fn of(certificate: &CertificateDer<'_>) -> Option<Caller> {
        let not_before_ms = crate::not_before::unix_ms(certificate);
        let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
        let mut names = certificate.valid_dns_names();
        let granted = |name: &str| name.strip_suffix(ZONE)?.strip_suffix(GRANTED)?.parse().ok();
        let granted_ms = names.find_map(granted).unwrap_or_default();
        let caller = certificate.valid_dns_names().find_map(Caller::of_name)?;
        Some(Caller {
            granted_ms,
            not_before_ms,
            ..caller
        })
    }

    fn of_name(name: &str) -> Option<Caller> {
        if name == Caller::AGENT {
            return Some(Caller {
                role: Role::Agent,
                name: None,
                granted_ms: 0,
                not_before_ms: None,
                chain: Vec::new(),
            });
        }
        let (person, role) = name.strip_suffix(ZONE)?.rsplit_once('.')?;
        Some(Caller {
            role: Role::granted(role)?,
            name: Some(person.to_owned()),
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
    fn nobody_gets_a_role_by_a_name_that_only_looks_like_ours() {
        let names = Caller::certificate_names("ann", Role::Operator);
        assert_eq!(Caller::of_name(&names[1]), None);
        let read = Caller::of_name(&names[0]).expect("ours");
        assert_eq!((read.role, read.name.as_deref()), (Role::Operator, Some("ann")));
        for name in [
            "ann.agent.pgctl.internal",
            "operator.pgctl.internal",
            "ann.operator.pgctl.internal.example.org",
            "ann.boss.pgctl.internal",
            "agent.example.org",
            "",
        ] {
            assert_eq!(Caller::of_name(name), None, "{name}");
        }
    }
}

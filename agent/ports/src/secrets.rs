//! Passwords of the agents' own PostgreSQL roles. No user needs to know them.

use agent_core::cluster::Secrets;

/// Generates new random passwords.
#[must_use]
pub fn new_secrets() -> Secrets {
    Secrets {
        replication_password: password().into(),
        rewind_password: password().into(),
    }
}

fn password() -> String {
    hex::encode(rand::random::<[u8; 32]>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_password_is_used_twice() {
        let (one, two) = (new_secrets(), new_secrets());
        assert_eq!(one.replication_password.expose().len(), 64);
        assert_ne!(one.replication_password, two.replication_password);
        assert_ne!(one.replication_password, one.rewind_password);
    }
}

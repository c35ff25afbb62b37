//! The wire format of lease datagrams. They have a fixed size and are authenticated with a per-cluster key.
//!
//! The lease is the time-limited permission of one node, the lease holder, to be primary during a numbered epoch. The
//! holder sends renewals over UDP, and each voter replies. See "The lease" in `docs/safety.md`.

use agent_core::ids::{Epoch, NodeId};
use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};
use std::time::Duration;

/// The datagram size: `magic, version, kind, 2 spare | from, to | epoch, round | incarnation, duration`, followed by
/// the first half of an HMAC-SHA256.
pub const LENGTH: usize = 8 + 6 * 8 + TAG_LENGTH;
const TAG_LENGTH: usize = 16;
const MAGIC: [u8; 4] = *b"pgLs";
const VERSION: u8 = 1;

/// Authenticates the datagrams of one cluster.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; 32]);

impl Key {
    /// Derives the key from the cluster ID and a secret that only the members know.
    #[must_use]
    pub fn derive(cluster_id: &str, secret: &str) -> Key {
        let mut hash = Sha256::new();
        for part in ["pgctl lease", cluster_id, secret] {
            hash.update(u64::try_from(part.len()).unwrap_or(u64::MAX).to_be_bytes());
            hash.update(part.as_bytes());
        }
        Key(hash.finalize().into())
    }

    fn tag(&self, message: &[u8]) -> [u8; TAG_LENGTH] {
        // HMAC accepts keys of any length, so this cannot fail. A zero tag would only cause the message to be rejected.
        let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(&self.0) else {
            return [0; TAG_LENGTH];
        };
        mac.update(message);
        let mut tag = [0; TAG_LENGTH];
        tag.copy_from_slice(&mac.finalize().into_bytes()[..TAG_LENGTH]);
        tag
    }

    fn verifies(&self, message: &[u8], tag: &[u8]) -> bool {
        let Ok(mut mac) = Hmac::<Sha256>::new_from_slice(&self.0) else {
            return false;
        };
        mac.update(message);
        mac.verify_truncated_left(tag).is_ok()
    }
}

/// A lease protocol message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Datagram {
    pub from: NodeId,
    pub to: NodeId,
    pub epoch: Epoch,
    /// The renewal round.
    pub round: u64,
    /// The start counter of the lease holder's agent.
    pub incarnation: u64,
    pub kind: Kind,
}

/// The type of a datagram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Asks the voter to support no later epoch for the duration `promise`.
    Renew { promise: Duration },
    /// The voter has given the requested promise.
    Granted,
    /// The voter refuses, because it has committed (pledged) to support no epoch before `to`.
    Pledged { to: Epoch },
    /// The voter refuses, because the promise is longer than the limit that it has stored on disk so far.
    TooLong,
    /// The lease holder's agent is restarting. Voters wait `timeout` after this renewal before a failover. Older
    /// agents ignore it.
    Restarting { timeout: Duration },
}

impl Datagram {
    /// Serializes and signs the datagram.
    #[must_use]
    pub fn encode(&self, key: &Key) -> [u8; LENGTH] {
        let (kind, number) = match self.kind {
            Kind::Renew { promise } => (1, u64::try_from(promise.as_nanos()).unwrap_or(u64::MAX)),
            Kind::Granted => (2, 0),
            Kind::Pledged { to } => (3, to.0),
            Kind::TooLong => (4, 0),
            Kind::Restarting { timeout } => (5, u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX)),
        };
        let mut bytes = [0; LENGTH];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = VERSION;
        bytes[5] = kind;
        let words = [
            self.from.0,
            self.to.0,
            self.epoch.0,
            self.round,
            self.incarnation,
            number,
        ];
        for (index, word) in words.into_iter().enumerate() {
            bytes[8 + index * 8..16 + index * 8].copy_from_slice(&word.to_be_bytes());
        }
        let tag = key.tag(&bytes[..LENGTH - TAG_LENGTH]);
        bytes[LENGTH - TAG_LENGTH..].copy_from_slice(&tag);
        bytes
    }

    /// Parses a datagram. Returns `None` if it is malformed or not signed with `key`.
    #[must_use]
    pub fn decode(bytes: &[u8], key: &Key) -> Option<Datagram> {
        if bytes.len() != LENGTH || bytes[..4] != MAGIC || bytes[4] != VERSION {
            return None;
        }
        let (message, tag) = bytes.split_at(LENGTH - TAG_LENGTH);
        if !key.verifies(message, tag) {
            return None;
        }
        let word = |index: usize| {
            let mut word = [0; 8];
            word.copy_from_slice(&message[8 + index * 8..16 + index * 8]);
            u64::from_be_bytes(word)
        };
        let kind = match bytes[5] {
            1 => Kind::Renew {
                promise: Duration::from_nanos(word(5)),
            },
            2 => Kind::Granted,
            3 => Kind::Pledged { to: Epoch(word(5)) },
            4 => Kind::TooLong,
            5 => Kind::Restarting {
                timeout: Duration::from_nanos(word(5)),
            },
            _ => return None,
        };
        Some(Datagram {
            from: NodeId(word(0)),
            to: NodeId(word(1)),
            epoch: Epoch(word(2)),
            round: word(3),
            incarnation: word(4),
            kind,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn renewal() -> Datagram {
        Datagram {
            from: NodeId(1),
            to: NodeId(2),
            epoch: Epoch(7),
            round: 9,
            incarnation: 3,
            kind: Kind::Renew {
                promise: Duration::from_millis(2_300),
            },
        }
    }

    #[test]
    fn every_kind_round_trips() {
        let key = Key::derive("c", "s");
        for kind in [
            renewal().kind,
            Kind::Granted,
            Kind::Pledged { to: Epoch(8) },
            Kind::TooLong,
        ] {
            let datagram = Datagram { kind, ..renewal() };
            assert_eq!(Datagram::decode(&datagram.encode(&key), &key), Some(datagram));
        }
    }

    #[test]
    fn a_flipped_bit_anywhere_is_noticed() {
        let key = Key::derive("c", "s");
        let bytes = renewal().encode(&key);
        for at in 0..bytes.len() {
            let mut corrupted = bytes;
            corrupted[at] ^= 1;
            assert_eq!(Datagram::decode(&corrupted, &key), None, "byte {at}");
        }
    }

    #[test]
    fn rejects_foreign_empty_and_garbage_datagrams() {
        let key = Key::derive("c", "s");
        assert_eq!(
            Datagram::decode(&renewal().encode(&Key::derive("d", "s")), &key),
            None
        );
        assert_eq!(
            Datagram::decode(&renewal().encode(&Key::derive("cs", "")), &key),
            None
        );
        assert_eq!(Datagram::decode(b"", &key), None);
        assert_eq!(Datagram::decode(&[0x55; LENGTH], &key), None);
        assert_eq!(Datagram::decode(&[0x55; 9_000], &key), None);
    }

    fn datagram() -> impl Strategy<Value = Datagram> {
        let kind = prop_oneof![
            any::<u64>().prop_map(|ns| Kind::Renew {
                promise: Duration::from_nanos(ns)
            }),
            Just(Kind::Granted),
            any::<u64>().prop_map(|to| Kind::Pledged { to: Epoch(to) }),
            Just(Kind::TooLong),
        ];
        (any::<[u64; 5]>(), kind).prop_map(|([from, to, epoch, round, incarnation], kind)| Datagram {
            from: NodeId(from),
            to: NodeId(to),
            epoch: Epoch(epoch),
            round,
            incarnation,
            kind,
        })
    }

    proptest! {
        #[test]
        fn round_trips_and_rejects_corruption(
            (sent, found) in datagram().prop_flat_map(|datagram| {
                let bytes = datagram.encode(&Key::derive("c", "s"));
                (Just(datagram), mangled::bytes(&bytes))
            }),
        ) {
            let key = Key::derive("c", "s");
            let bytes = sent.encode(&key);
            prop_assert_eq!(Datagram::decode(&bytes, &key), Some(sent));
            if found != bytes {
                prop_assert_eq!(Datagram::decode(&found, &key), None);
            }
        }

        #[test]
        fn rejects_garbage_of_any_length(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            prop_assert_eq!(Datagram::decode(&bytes, &Key::derive("c", "s")), None);
        }
    }
}

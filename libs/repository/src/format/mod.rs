//! The stored form of objects: names, headers, compression, encryption and keys.

pub(super) mod cipher;
pub(super) mod codec;
pub(super) mod encryption;
#[cfg(test)]
mod encryption_tests;
pub(super) mod envelope;
pub(super) mod key_owners;
pub(super) mod keys;
pub(super) mod layout;
pub(super) mod part_encoder;
pub(super) mod rekey;
pub(super) mod unencrypted;

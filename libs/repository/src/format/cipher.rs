//! Encrypts objects with AES-256-GCM in chunks, using a separate key for each object.
//!
//! There are three levels of keys:
//!
//! * The operator provides the repository key.
//! * A random data key is wrapped (encrypted) with the repository key and stored in the repository.
//! * An object's key is derived from its data key and a random salt in its header, so counter-based nonces are never
//!   reused.
//!
//! To seal is to encrypt, and to open is to authenticate and decrypt. A sealed payload is a sequence of encrypted
//! chunks, each followed by its authentication tag. The tag covers the header, the chunk's position and whether it is
//! the last, so chunks cannot be reordered or omitted.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom, SystemRandom};
use std::fmt;
use std::ops::Range;

pub(crate) const KEY_BYTES: usize = 32;
/// The plaintext size of one chunk.
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;
const SALT_BYTES: usize = 32;

/// An encryption key. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub(crate) [u8; KEY_BYTES]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

impl Secret {
    /// Parses 64 hexadecimal digits, as printed by `openssl rand -hex 32`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Secret> {
        from_hex(text.trim())?.try_into().ok().map(Secret)
    }

    pub(crate) fn random() -> Option<Secret> {
        random().map(Secret)
    }

    /// Returns an identifier for this key that reveals nothing about it.
    #[must_use]
    pub fn id(&self) -> String {
        hex::encode(&blake3::derive_key("pgctl repository: name of a key, 1", &self.0)[..8])
    }

    /// Encrypts the key `other` with this key, using `name` as associated data.
    pub(crate) fn wrap(&self, other: &Secret, name: &str) -> Option<String> {
        let nonce: [u8; NONCE_LEN] = random()?;
        let mut text = other.0.to_vec();
        let key = aead(&self.0)?;
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(name.as_bytes()),
            &mut text,
        )
        .ok()?;
        Some(hex::encode([&nonce[..], &text].concat()))
    }

    /// Reverses `wrap`. Returns `None` if the key or the name is wrong, or the input is damaged.
    pub(crate) fn unwrap_key(&self, wrapped: &str, name: &str) -> Option<Secret> {
        let mut bytes = from_hex(wrapped)?;
        if bytes.len() != NONCE_LEN + KEY_BYTES + TAG_BYTES {
            return None;
        }
        let mut text = bytes.split_off(NONCE_LEN);
        let nonce = Nonce::try_assume_unique_for_key(&bytes).ok()?;
        let plain = aead(&self.0)?
            .open_in_place(nonce, Aad::from(name.as_bytes()), &mut text)
            .ok()?;
        (*plain).try_into().ok().map(Secret)
    }

    fn object_key(&self, salt: &[u8]) -> Option<LessSafeKey> {
        aead(
            blake3::Hasher::new_keyed(&self.0)
                .update(salt)
                .finalize()
                .as_bytes(),
        )
    }
}

/// Generates a random salt, in hexadecimal.
pub(crate) fn salt() -> Option<String> {
    random::<SALT_BYTES>().map(hex::encode)
}

/// Returns the encrypted length of `bytes` of plaintext. Empty input becomes one empty chunk.
pub(crate) fn sealed_length(bytes: usize) -> usize {
    bytes + TAG_BYTES * bytes.div_ceil(CHUNK_BYTES).max(1)
}

/// Encrypts the bytes of `buffer` from `start` on, in place, with `header` as associated data.
pub(crate) fn seal_in_place(
    key: &Secret,
    salt: &str,
    header: &[u8],
    buffer: &mut Vec<u8>,
    start: usize,
) -> Option<()> {
    let key = key.object_key(&from_hex(salt)?)?;
    let plain_bytes = buffer.len() - start;
    let total_chunks = plain_bytes.div_ceil(CHUNK_BYTES).max(1);
    buffer.resize(start + sealed_length(plain_bytes), 0);
    let payload = &mut buffer[start..];
    // Each chunk moves up by the tags before it, so the last one must move first.
    for index in (0..total_chunks).rev() {
        let plain = index * CHUNK_BYTES..plain_bytes.min((index + 1) * CHUNK_BYTES);
        let (length, sealed_start) = (plain.len(), index * (CHUNK_BYTES + TAG_BYTES));
        payload.copy_within(plain, sealed_start);
        let (chunk, rest) = payload[sealed_start..].split_at_mut(length);
        let nonce = nonce(index, index + 1 == total_chunks);
        let tag = key
            .seal_in_place_separate_tag(nonce, Aad::from(header), chunk)
            .ok()?;
        rest[..TAG_BYTES].copy_from_slice(tag.as_ref());
    }
    Some(())
}

/// Decrypts a payload. Returns `None` if authentication fails.
pub(crate) fn open(key: &Secret, salt: &str, header: &[u8], sealed: &[u8]) -> Option<Vec<u8>> {
    let (_, plain) = open_range(key, salt, header, 0, sealed, sealed.len() as u64)?;
    // Even empty plaintext is sealed as one chunk, so an empty payload is invalid.
    (!sealed.is_empty()).then_some(plain)
}

/// Returns the byte range of the sealed chunks that contain the plaintext range `plain`. `payload_len` is the length of
/// the whole sealed payload.
pub(crate) fn sealed_range(plain: Range<u64>, payload_len: u64) -> Range<u64> {
    let (plain_chunk_len, sealed_chunk_len) = (CHUNK_BYTES as u64, (CHUNK_BYTES + TAG_BYTES) as u64);
    plain.start / plain_chunk_len * sealed_chunk_len
        ..(plain.end.div_ceil(plain_chunk_len) * sealed_chunk_len).min(payload_len)
}

/// Decrypts `sealed`, which holds whole chunks from offset `sealed_offset` of a sealed payload of `payload_len` bytes.
/// Returns their plaintext offset and content.
pub(crate) fn open_range(
    key: &Secret,
    salt: &str,
    header: &[u8],
    sealed_offset: u64,
    sealed: &[u8],
    payload_len: u64,
) -> Option<(u64, Vec<u8>)> {
    let key = key.object_key(&from_hex(salt)?)?;
    let first_chunk = usize::try_from(sealed_offset).ok()? / (CHUNK_BYTES + TAG_BYTES);
    let total_chunks = usize::try_from(payload_len)
        .ok()?
        .div_ceil(CHUNK_BYTES + TAG_BYTES);
    let mut plain = Vec::with_capacity(sealed.len());
    for (index, chunk) in (first_chunk..).zip(sealed.chunks(CHUNK_BYTES + TAG_BYTES)) {
        let chunk_start = plain.len();
        plain.extend_from_slice(chunk);
        let nonce = nonce(index, index + 1 == total_chunks);
        let length = key
            .open_in_place(nonce, Aad::from(header), &mut plain[chunk_start..])
            .ok()?
            .len();
        plain.truncate(chunk_start + length);
    }
    Some(((first_chunk * CHUNK_BYTES) as u64, plain))
}

/// Builds a chunk's nonce from its index, with the lowest bit marking the last chunk.
fn nonce(index: usize, last: bool) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[4..].copy_from_slice(&((index as u64) << 1 | u64::from(last)).to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Creates an AES-256-GCM key. `ring` calls it less safe because the caller must supply unique nonces.
fn aead(key: &[u8; KEY_BYTES]) -> Option<LessSafeKey> {
    UnboundKey::new(&AES_256_GCM, key).ok().map(LessSafeKey::new)
}

fn random<const N: usize>() -> Option<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).ok()?;
    Some(bytes)
}

/// Returns 8 random bytes in hexadecimal, for names that must not collide.
pub(crate) fn random_name() -> Option<String> {
    random::<8>().map(hex::encode)
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(2) || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    (0..text.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sign_is_no_hexadecimal_digit() {
        assert_eq!((from_hex("0f"), from_hex("+f")), (Some(vec![15]), None));
    }

    fn seal(key: &Secret, salt: &str, header: &[u8], plain: &[u8]) -> Option<Vec<u8>> {
        let mut buffer = [b"room", plain].concat();
        seal_in_place(key, salt, header, &mut buffer, 4)?;
        Some(buffer.split_off(4))
    }

    #[test]
    fn encryption_round_trips_and_detects_tampering() {
        let key = Secret::random().expect("generate random bytes");
        let salt = salt().expect("generate a salt");
        for length in [
            0,
            1,
            CHUNK_BYTES - 1,
            CHUNK_BYTES,
            CHUNK_BYTES + 1,
            3 * CHUNK_BYTES,
        ] {
            let plain: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
            let sealed = seal(&key, &salt, b"header", &plain).expect("encrypt the content");
            assert_eq!(sealed.len(), sealed_length(length));
            assert_eq!(open(&key, &salt, b"header", &sealed), Some(plain));
            assert_eq!(
                open(&key, &salt, b"heeder", &sealed),
                None,
                "a different header must be rejected"
            );
            let mut bad = sealed.clone();
            bad[length / 2] ^= 1;
            assert_eq!(
                open(&key, &salt, b"header", &bad),
                None,
                "a corrupted byte must be rejected"
            );
            assert_eq!(
                open(&key, &salt, b"header", &sealed[..sealed.len() - 1]),
                None,
                "a truncated payload must be rejected"
            );
        }
        let sealed = seal(&key, &salt, b"", &vec![7; 3 * CHUNK_BYTES]).expect("encrypt the content");
        assert_eq!(
            open(&key, &salt, b"", &sealed[..2 * (CHUNK_BYTES + TAG_BYTES)]),
            None,
            "a payload without its last chunk must be rejected"
        );
        let mut swapped = sealed[CHUNK_BYTES + TAG_BYTES..2 * (CHUNK_BYTES + TAG_BYTES)].to_vec();
        swapped.extend_from_slice(&sealed[..CHUNK_BYTES + TAG_BYTES]);
        swapped.extend_from_slice(&sealed[2 * (CHUNK_BYTES + TAG_BYTES)..]);
        assert_eq!(
            open(&key, &salt, b"", &swapped),
            None,
            "reordered chunks must be rejected"
        );
    }

    #[test]
    fn unwrapping_requires_matching_key_and_name() {
        let (ours, theirs) = (Secret([1; 32]), Secret([2; 32]));
        let data = Secret([3; 32]);
        let wrapped = ours.wrap(&data, "wal-1").expect("wrap the data key");
        assert_eq!(ours.unwrap_key(&wrapped, "wal-1"), Some(data));
        assert_eq!(theirs.unwrap_key(&wrapped, "wal-1"), None);
        assert_eq!(ours.unwrap_key(&wrapped, "wal-2"), None);
    }

    #[test]
    fn a_key_is_64_hexadecimal_digits() {
        assert!(Secret::parse(&format!("{}\n", "0f".repeat(32))).is_some());
        for text in [
            "",
            "0f",
            "xyz",
            &"0f".repeat(33),
            &"0g".repeat(32),
            &"é".repeat(32),
        ] {
            assert_eq!(Secret::parse(text), None, "{text}");
        }
    }
}

//! Encodes and parses netlink messages, through which the agent controls the kernel's packet filter (nf_tables).
//!
//! A message consists of a netlink header (length, type, flags, sequence number and port ID), a netfilter header
//! (address family, version and resource ID), and attributes. An attribute has a 16-bit length, a 16-bit type (its
//! `kind`) and a value, and is padded to a multiple of four bytes. The value may consist of further attributes.
//!
//! The encoder's methods write a header, call a `fill` closure for the content, and then set the length. The encoder
//! reuses its buffer, so a renewal of the lease does not allocate.

use super::netfilter::{FAMILY, SUBSYSTEM, UDATA_COMMENT};

/// The buffer size, which exceeds the largest batch: the creation of the table.
const BUFFER_BYTES: usize = 8 * 1024;
/// `sizeof(struct nlmsghdr)`.
pub(super) const NETLINK_HEADER: usize = 16;
/// `sizeof(struct nfgenmsg)`, which follows the netlink header in each netfilter message.
pub(super) const FAMILY_HEADER: usize = 4;
/// `NLA_F_NESTED`: the attribute contains other attributes.
const NESTED: u16 = 1 << 15;
/// `NLA_TYPE_MASK`, which removes the two flag bits.
const KIND_MASK: u16 = !(3 << 14);

/// A buffer of consecutive messages for the kernel.
pub(super) struct Messages {
    bytes: Vec<u8>,
    sequence: u32,
    confirmations: usize,
}

impl Messages {
    pub(super) fn new() -> Messages {
        Messages {
            bytes: Vec::with_capacity(BUFFER_BYTES),
            sequence: 0,
            confirmations: 0,
        }
    }

    /// Returns the encoded messages.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the sequence number that the replies to these messages carry.
    pub(super) fn sequence(&self) -> u32 {
        self.sequence
    }

    /// Returns the number of acknowledgments that these messages request.
    pub(super) fn confirmations(&self) -> usize {
        self.confirmations
    }

    /// Replaces the buffer's content with one read-only query.
    pub(super) fn query(&mut self, kind: u16, fill: impl FnOnce(&mut Messages)) {
        self.restart();
        self.append_message(SUBSYSTEM | kind, libc::NLM_F_ACK as u16, FAMILY, 0, fill);
    }

    /// Replaces the buffer's content with a request for all matching objects. The end-of-list message counts as its
    /// acknowledgment.
    pub(super) fn dump(&mut self, kind: u16, fill: impl FnOnce(&mut Messages)) {
        self.restart();
        self.append_message(SUBSYSTEM | kind, libc::NLM_F_DUMP as u16, FAMILY, 0, fill);
        self.confirmations = 1;
    }

    /// Replaces the buffer's content with a batch, which the kernel applies atomically.
    pub(super) fn batch(&mut self, fill: impl FnOnce(&mut Messages)) {
        self.restart();
        let subsystem = libc::NFNL_SUBSYS_NFTABLES as u16;
        let batch_family = libc::AF_UNSPEC as u8;
        self.append_message(
            libc::NFNL_MSG_BATCH_BEGIN as u16,
            0,
            batch_family,
            subsystem,
            |_| {},
        );
        fill(self);
        self.append_message(
            libc::NFNL_MSG_BATCH_END as u16,
            0,
            batch_family,
            subsystem,
            |_| {},
        );
    }

    /// Adds one change to a batch, and requests an acknowledgment for it.
    pub(super) fn change(&mut self, kind: u16, flags: i32, fill: impl FnOnce(&mut Messages)) {
        let flags = (flags | libc::NLM_F_ACK) as u16;
        self.append_message(SUBSYSTEM | kind, flags, FAMILY, 0, fill);
    }

    /// Empties the buffer for a new request, which gets the next sequence number.
    fn restart(&mut self) {
        self.bytes.clear();
        self.sequence = self.sequence.wrapping_add(1);
        self.confirmations = 0;
    }

    /// Appends one message. `resource` is the subsystem in the messages that begin and end a batch, and 0 otherwise.
    fn append_message(
        &mut self,
        kind: u16,
        flags: u16,
        family: u8,
        resource: u16,
        fill: impl FnOnce(&mut Messages),
    ) {
        let start = self.bytes.len();
        self.confirmations += usize::from(flags & libc::NLM_F_ACK as u16 != 0);
        // A placeholder for the length, which is set below.
        self.bytes.extend([0; 4]);
        self.bytes.extend(kind.to_ne_bytes());
        self.bytes
            .extend((flags | libc::NLM_F_REQUEST as u16).to_ne_bytes());
        self.bytes.extend(self.sequence.to_ne_bytes());
        // The sender's port ID, which the kernel fills in.
        self.bytes.extend([0; 4]);
        self.bytes.extend([family, libc::NFNETLINK_V0 as u8]);
        self.bytes.extend(resource.to_be_bytes());
        fill(self);
        let length = (self.bytes.len() - start) as u32;
        self.bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
    }

    /// Appends an attribute with raw bytes.
    pub(super) fn bytes_of(&mut self, kind: u16, value: &[u8]) {
        self.bytes_with(kind, |bytes| bytes.extend(value));
    }

    /// Appends an attribute whose bytes `fill` writes.
    pub(super) fn bytes_with(&mut self, kind: u16, fill: impl FnOnce(&mut Vec<u8>)) {
        self.attribute(kind, |m| fill(&mut m.bytes));
    }

    /// Appends a 32-bit attribute in network byte order, which nf_tables uses for all numbers.
    pub(super) fn number(&mut self, kind: u16, value: u32) {
        self.bytes_of(kind, &value.to_be_bytes());
    }

    /// Appends a 64-bit attribute in network byte order.
    pub(super) fn number_u64(&mut self, kind: u16, value: u64) {
        self.bytes_of(kind, &value.to_be_bytes());
    }

    /// Appends a NUL-terminated string attribute.
    pub(super) fn text(&mut self, kind: u16, value: &str) {
        self.attribute(kind, |m| {
            m.bytes.extend(value.as_bytes());
            m.bytes.push(0);
        });
    }

    /// Appends an attribute that contains other attributes.
    pub(super) fn nest(&mut self, kind: u16, fill: impl FnOnce(&mut Messages)) {
        self.attribute(kind | NESTED, fill);
    }

    fn attribute(&mut self, kind: u16, fill: impl FnOnce(&mut Messages)) {
        let start = self.bytes.len();
        // A placeholder for the length, which is set below.
        self.bytes.extend([0; 2]);
        self.bytes.extend(kind.to_ne_bytes());
        fill(self);
        // The length excludes the trailing padding. No attribute here comes near 64 KiB.
        let length = (self.bytes.len() - start) as u16;
        self.bytes[start..start + 2].copy_from_slice(&length.to_ne_bytes());
        while !self.bytes.len().is_multiple_of(4) {
            self.bytes.push(0);
        }
    }
}

/// One message from the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KernelReply<'a> {
    /// `nlmsg_type`.
    pub(super) kind: u16,
    pub(super) sequence: u32,
    /// The bytes after the netlink header.
    pub(super) body: &'a [u8],
}

impl KernelReply<'_> {
    /// Returns the error number of an `NLMSG_ERROR` or `NLMSG_DONE` message, which is 0 for an acknowledgment. Returns
    /// `None` for any other message.
    pub(super) fn errno(&self) -> Option<i32> {
        if ![libc::NLMSG_ERROR, libc::NLMSG_DONE].contains(&i32::from(self.kind)) {
            return None;
        }
        // A truncated reply must not count as an acknowledgment.
        let code = self
            .body
            .first_chunk::<4>()
            .map_or(-libc::EBADMSG, |b| i32::from_ne_bytes(*b));
        // The kernel sends the error number negated.
        Some(code.wrapping_neg())
    }
}

/// Splits a datagram from the kernel into its messages.
pub(super) fn parse_replies(datagram: &[u8]) -> impl Iterator<Item = KernelReply<'_>> {
    let mut rest = datagram;
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*rest.first_chunk()?) as usize;
        let header = rest.get(..NETLINK_HEADER)?;
        let reply = KernelReply {
            kind: u16::from_ne_bytes([header[4], header[5]]),
            sequence: u32::from_ne_bytes([header[8], header[9], header[10], header[11]]),
            body: rest.get(NETLINK_HEADER..length)?,
        };
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(reply)
    })
}

/// Returns the value of the first attribute of that kind.
pub(super) fn attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let mut rest = attributes;
    while let Some(header) = rest.first_chunk::<4>() {
        let length = usize::from(u16::from_ne_bytes([header[0], header[1]]));
        let value = rest.get(4..length)?;
        if u16::from_ne_bytes([header[2], header[3]]) & KIND_MASK == kind {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
    None
}

/// Returns a string attribute's value without its terminating NUL.
pub(super) fn text(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value.strip_suffix(&[0]).unwrap_or(value)).ok()
}

/// Appends `text` as a comment in user data: type, length and NUL-terminated text.
pub(super) fn write_comment(bytes: &mut Vec<u8>, text: &str) {
    // Our comments are far below the 128 bytes that `nft` allows.
    bytes.extend([UDATA_COMMENT, (text.len() + 1) as u8]);
    bytes.extend(text.as_bytes());
    bytes.push(0);
}

#[cfg(test)]
mod tests {
    use super::super::netfilter as nf;
    use super::*;
    use proptest::prelude::*;

    #[test]
    #[cfg(target_endian = "little")]
    fn batch_matches_kernel_byte_layout() {
        let mut messages = Messages::new();
        messages.batch(|m| {
            m.change(nf::message::NEWSETELEM, libc::NLM_F_CREATE, |m| {
                m.text(nf::NFTA_SET_ELEM_LIST_TABLE, "t");
                m.nest(nf::NFTA_SET_ELEM_LIST_ELEMENTS, |m| {
                    m.nest(nf::NFTA_LIST_ELEM, |m| {
                        m.number_u64(nf::NFTA_SET_ELEM_TIMEOUT, 500)
                    });
                });
            });
        });
        #[rustfmt::skip]
        let expected = [
            // NFNL_MSG_BATCH_BEGIN, NLM_F_REQUEST, sequence 1; for nf_tables (10).
            20, 0, 0, 0,  0x10, 0,  1, 0,  1, 0, 0, 0,  0, 0, 0, 0,   0, 0, 0, 10,
            // NFT_MSG_NEWSETELEM (12) of subsystem 10, REQUEST | ACK | CREATE; NFPROTO_INET (1).
            48, 0, 0, 0,  12, 10,  5, 4,  1, 0, 0, 0,  0, 0, 0, 0,   1, 0, 0, 0,
            // The table's name, padded.
            6, 0, 1, 0,  b't', 0, 0, 0,
            // A list of one element with its timeout, in network byte order.
            20, 0, 3, 0x80,  16, 0, 1, 0x80,  12, 0, 4, 0,  0, 0, 0, 0, 0, 0, 1, 0xf4,
            // NFNL_MSG_BATCH_END.
            20, 0, 0, 0,  0x11, 0,  1, 0,  1, 0, 0, 0,  0, 0, 0, 0,   0, 0, 0, 10,
        ];
        assert_eq!(messages.bytes(), expected);
    }

    #[test]
    fn attributes_round_trip() {
        let mut messages = Messages::new();
        messages.query(nf::message::GETTABLE, |m| {
            m.text(nf::NFTA_TABLE_NAME, "a name");
            m.nest(nf::NFTA_TABLE_USERDATA, |m| m.number(7, 9));
        });
        let read: Vec<KernelReply> = parse_replies(messages.bytes()).collect();
        assert_eq!(read.len(), 1);
        assert_eq!(read[0].sequence, messages.sequence());
        let attributes = &read[0].body[FAMILY_HEADER..];
        assert_eq!(
            attribute(attributes, nf::NFTA_TABLE_NAME).and_then(text),
            Some("a name")
        );
        let nested = attribute(attributes, nf::NFTA_TABLE_USERDATA).expect("the nested attribute is present");
        assert_eq!(attribute(nested, 7), Some([0, 0, 0, 9].as_slice()));
        assert_eq!(attribute(attributes, nf::NFTA_TABLE_FLAGS), None);
    }

    #[test]
    fn corrupted_reply_is_never_an_acknowledgment() {
        for length in 0..64_u32 {
            let mut bytes = vec![0xff; 40];
            bytes[..4].copy_from_slice(&length.to_ne_bytes());
            bytes[4..6].copy_from_slice(&(libc::NLMSG_ERROR as u16).to_ne_bytes());
            for reply in parse_replies(&bytes) {
                assert_ne!(reply.errno(), Some(0));
                let _ = attribute(reply.body, 1);
            }
        }
        assert_eq!(parse_replies(&[]).next(), None);
        assert_eq!(attribute(&[0, 0, 1, 0], 1), None);
    }

    /// Runs every parser on each message of a datagram. Returns each message's error number and body length.
    fn read_all(datagram: &[u8]) -> Vec<(Option<i32>, usize)> {
        let mut read = Vec::new();
        for reply in parse_replies(datagram) {
            let attributes = reply.body.get(FAMILY_HEADER..).unwrap_or_default();
            for kind in 0..8 {
                if let Some(value) = attribute(attributes, kind) {
                    let _ = (text(value), super::super::ruleset::comment_text(value));
                    assert!(value.len() <= attributes.len());
                }
            }
            read.push((reply.errno(), reply.body.len()));
        }
        read
    }

    #[test]
    fn minimum_errno_does_not_panic() {
        let mut bytes = 20_u32.to_ne_bytes().to_vec();
        bytes.extend((libc::NLMSG_ERROR as u16).to_ne_bytes());
        bytes.extend([0; 10]);
        bytes.extend(i32::MIN.to_ne_bytes());
        let codes: Vec<_> = parse_replies(&bytes).map(|reply| reply.errno()).collect();
        assert_eq!(codes, [Some(i32::MIN)]);
    }

    proptest! {
        #[test]
        fn arbitrary_replies_parse_within_bounds(
            datagram in prop_oneof![
                proptest::collection::vec(any::<u8>(), 0..200),
                Just(()).prop_flat_map(|()| {
                    let mut messages = Messages::new();
                    messages.batch(|m| {
                        m.change(nf::message::NEWSETELEM, libc::NLM_F_CREATE, |m| {
                            m.text(nf::NFTA_SET_ELEM_LIST_TABLE, "t");
                            m.nest(nf::NFTA_SET_ELEM_LIST_ELEMENTS, |m| m.number_u64(nf::NFTA_SET_ELEM_TIMEOUT, 5));
                        });
                    });
                    mangled::bytes(messages.bytes())
                }),
            ],
        ) {
            let bodies: usize = read_all(&datagram).iter().map(|(_, length)| length + NETLINK_HEADER).sum();
            prop_assert!(bodies <= datagram.len());
        }

        #[test]
        fn corrupted_error_never_becomes_acknowledgment(
            code in 1..4096_i32,
            faults in Just(()).prop_flat_map(|()| mangled::bytes_once(&[0; 36])),
            position in any::<proptest::sample::Index>(),
        ) {
            // `struct nlmsgerr`: the error, then the header of the rejected message.
            let mut bytes = 36_u32.to_ne_bytes().to_vec();
            bytes.extend((libc::NLMSG_ERROR as u16).to_ne_bytes());
            bytes.extend([0; 10]);
            bytes.extend((-code).to_ne_bytes());
            bytes.extend([0; 16]);
            // Corrupt any byte except those of the error number.
            let at = position.index(bytes.len());
            if !(16..20).contains(&at) {
                bytes[at] ^= faults.first().copied().unwrap_or(1) | 1;
            }
            prop_assert!(parse_replies(&bytes).all(|reply| reply.errno() != Some(0)));
        }
    }
}

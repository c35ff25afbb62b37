//! The netlink socket. The kernel processes each message before the send call returns.

use super::message::{self, KernelReply, Messages};
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};
use std::os::fd::{AsRawFd, OwnedFd};

/// Larger than any reply to these messages. A truncated reply does not count as an acknowledgment.
const BUFFER_BYTES: usize = 16 * 1024;

/// A `NETLINK_NETFILTER` socket in the network namespace of the thread that opened it.
pub(super) struct Netlink {
    socket: OwnedFd,
    buffer: Box<[u8]>,
}

impl Netlink {
    pub(super) fn open() -> Result<Netlink, Errno> {
        let socket = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC,
            SockProtocol::NetlinkNetFilter,
        )?;
        Ok(Netlink {
            socket,
            buffer: vec![0; BUFFER_BYTES].into_boxed_slice(),
        })
    }

    /// Sends the messages, and checks that the kernel has acknowledged each. `on_reply` receives all other replies.
    ///
    /// The kernel processes the messages within the send call, so the replies are queued when it returns, and a missing
    /// reply means no acknowledgment. That call blocks while another process changes rules in the same network
    /// namespace.
    ///
    /// # Errors
    /// Returns the kernel's first error, in which case none of a batch was applied. Returns `EBADMSG` if
    /// acknowledgments are missing.
    pub(super) fn request(
        &mut self,
        messages: &Messages,
        mut on_reply: impl FnMut(&KernelReply),
    ) -> Result<(), Errno> {
        let fd = self.socket.as_raw_fd();
        let sent = send(fd, messages.bytes(), MsgFlags::empty())?;
        let mut confirmed = 0;
        let mut first_error = None;
        loop {
            let length = match recv(fd, &mut self.buffer, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => length,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => break,
                Err(error) => return Err(error),
            };
            for reply in message::parse_replies(&self.buffer[..length]) {
                // Skip replies to earlier messages, which an error left unread.
                if reply.sequence != messages.sequence() {
                    continue;
                }
                match reply.errno() {
                    None => on_reply(&reply),
                    Some(0) => confirmed += 1,
                    Some(errno) => {
                        first_error.get_or_insert(Errno::from_raw(errno));
                    }
                }
            }
        }
        match first_error {
            Some(error) => Err(error),
            None if sent == messages.bytes().len() && confirmed == messages.confirmations() => Ok(()),
            None => Err(Errno::EBADMSG),
        }
    }
}

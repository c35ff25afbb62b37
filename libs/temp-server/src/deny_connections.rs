//! Keeps a temporary server from opening connections. Its schema has production's addresses and passwords, and
//! a trigger or a function could use them. This prevents accidents, and is not a sandbox for hostile code.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Makes connections by TCP and Unix socket fail in the program and its descendants. Unlike a network namespace, a
/// seccomp filter needs no privilege and covers Unix sockets. UDP remains, because before version 15 a server collects
/// no statistics without it.
#[allow(unsafe_code, reason = "the filter must be installed between fork and exec")]
#[allow(clippy::cast_possible_truncation, reason = "the filter is short")]
pub(super) fn deny_connections(command: &mut Command) {
    let mut filter = filter_program();
    // SAFETY: the closure makes two system calls and allocates nothing. The kernel copies the filter during the call.
    unsafe {
        command.pre_exec(move || {
            nix::sys::prctl::set_no_new_privs()?;
            let program = libc::sock_fprog {
                len: filter.len() as u16,
                filter: filter.as_mut_ptr(),
            };
            let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
            match libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            }
        });
    }
}

/// Returns the BPF program, which denies two system calls:
///
/// * `socket`, for a stream socket of any family other than `AF_UNIX`. The server needs a Unix socket to listen on.
/// * `connect`, unless the address has the length of an IPv4 or IPv6 address, which leaves only UDP. A filter cannot
///   read the address, so only its length shows its family. libpq always passes the full length for a Unix socket.
#[allow(
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss,
    reason = "the constants fit their fields"
)]
fn filter_program() -> [libc::sock_filter; 13] {
    // The other bits of a socket's type are flags.
    const SOCKET_TYPE_MASK: u32 = 0xf;
    let deny = libc::SECCOMP_RET_ERRNO | libc::ENETUNREACH as u32;
    [
        // 0: the number of the system call.
        load(0),
        // 1: unless it is `connect`, go to 5.
        skip_if_equal(libc::SYS_connect, 0, 3),
        // 2 to 4: allow the address lengths of IPv4 and IPv6, and deny any other.
        load_argument(2),
        skip_if_equal(size_of::<libc::sockaddr_in>() as i64, 8, 0),
        skip_if_equal(size_of::<libc::sockaddr_in6>() as i64, 7, 6),
        // 5: unless it is `socket`, allow.
        skip_if_equal(libc::SYS_socket, 0, 6),
        // 6 and 7: allow the family `AF_UNIX`.
        load_argument(0),
        skip_if_equal(libc::AF_UNIX.into(), 4, 0),
        // 8 to 10: deny the type `SOCK_STREAM`, and allow any other.
        load_argument(1),
        statement(libc::BPF_ALU | libc::BPF_AND, SOCKET_TYPE_MASK),
        skip_if_equal(libc::SOCK_STREAM.into(), 0, 1),
        // 11: deny.
        statement(libc::BPF_RET, deny),
        // 12: allow.
        statement(libc::BPF_RET, libc::SECCOMP_RET_ALLOW),
    ]
}

/// An instruction that does not jump.
#[allow(clippy::cast_possible_truncation, reason = "every operation code has 16 bits")]
fn statement(code: u32, operand: u32) -> libc::sock_filter {
    libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k: operand,
    }
}

/// Loads the 32-bit word at `offset` in the kernel's `struct seccomp_data`.
fn load(offset: u32) -> libc::sock_filter {
    statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset)
}

/// Loads the low half of a 64-bit argument of the system call, counting from 0.
fn load_argument(number: u32) -> libc::sock_filter {
    const FIRST_ARGUMENT: u32 = 16;
    let low_half = if cfg!(target_endian = "big") { 4 } else { 0 };
    load(FIRST_ARGUMENT + 8 * number + low_half)
}

/// Skips `if_equal` instructions if the loaded word is `value`, and `otherwise` instructions if it is not.
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the constants fit their fields"
)]
fn skip_if_equal(value: i64, if_equal: u8, otherwise: u8) -> libc::sock_filter {
    libc::sock_filter {
        jt: if_equal,
        jf: otherwise,
        ..statement(libc::BPF_JMP | libc::BPF_JEQ, value as u32)
    }
}

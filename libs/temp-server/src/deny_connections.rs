//! Keeps a temporary server from opening connections. Its schema has production's addresses and passwords, and
//! a trigger or a function could use them. This prevents accidents, and is not a sandbox for hostile code.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Makes connections by TCP and Unix socket fail in the program and its descendants. Unlike a network namespace, a
/// seccomp filter needs no privilege and covers Unix sockets. UDP remains, because before version 15 a server counts
/// nothing without it.
#[allow(unsafe_code, reason = "the filter must be installed between fork and exec")]
#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_possible_wrap,
    clippy::cast_sign_loss,
    reason = "the constants fit their fields"
)]
pub(super) fn deny_connections(command: &mut Command) {
    let instruction = |code: u32, k, jt, jf| libc::sock_filter {
        code: code as u16,
        jt,
        jf,
        k,
    };
    let load = |offset| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset, 0, 0);
    let argument = |number: u32| load(16 + 8 * number + if cfg!(target_endian = "big") { 4 } else { 0 });
    // Skips `jt` instructions if the loaded value is `k`, and otherwise `jf`.
    let compare = |k: i64, jt, jf| instruction(libc::BPF_JMP | libc::BPF_JEQ, k as u32, jt, jf);
    let mut filter = [
        // The number of the system call is at offset 0.
        load(0),
        // Only the length of the address shows its family. libpq always passes the full length for a Unix socket.
        compare(libc::SYS_connect, 0, 3),
        argument(2),
        compare(size_of::<libc::sockaddr_in>() as i64, 8, 0),
        compare(size_of::<libc::sockaddr_in6>() as i64, 7, 6),
        compare(libc::SYS_socket, 0, 6),
        argument(0),
        compare(libc::AF_UNIX.into(), 4, 0),
        argument(1),
        // The other bits of the type are flags.
        instruction(libc::BPF_ALU | libc::BPF_AND, 0xf, 0, 0),
        compare(libc::SOCK_STREAM.into(), 0, 1),
        instruction(
            libc::BPF_RET,
            libc::SECCOMP_RET_ERRNO | libc::ENETUNREACH as u32,
            0,
            0,
        ),
        instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0, 0),
    ];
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

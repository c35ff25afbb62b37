//! Allocates loopback ports that stay reserved for the whole run, even while nothing listens on them.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, bail};

/// The first port to allocate. All ports are below Linux's ephemeral range (32768 and up), so that an outgoing
/// connection cannot take the port of a node that is powered off.
const FIRST_PORT: u16 = 12_000;
const PORTS_PER_BLOCK: u16 = 50;
const BLOCK_COUNT: u16 = 400;

/// The blocks of ports that this process has reserved. `next..end` are the unused ports of the latest block.
struct Reserved {
    /// The file lock of each reserved block, held until the process exits.
    locks: Vec<File>,
    next: u16,
    end: u16,
}

static RESERVED: Mutex<Reserved> = Mutex::new(Reserved {
    locks: Vec::new(),
    next: 0,
    end: 0,
});

/// Returns a port on 127.0.0.1 that is free for TCP and UDP. No other lab process on this machine gets it until this
/// process exits.
///
/// # Errors
///
/// Fails if all blocks are taken (about 400 concurrent runs), or if the lock files cannot be written.
pub fn free_port() -> Result<u16> {
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        while reserved.next < reserved.end {
            let port = reserved.next;
            reserved.next += 1;
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, port));
            let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, port));
            if tcp.is_ok() && udp.is_ok() {
                return Ok(port);
            }
        }
        reserve_block(&mut reserved)?;
    }
}

/// Locks a block of ports that no other lab process holds, and makes it the current block.
fn reserve_block(reserved: &mut Reserved) -> Result<()> {
    // The locks are per user. Only the bind test separates the runs of different users.
    let dir = std::env::temp_dir().join(format!("pgctl-lab-ports-{}", nix::unistd::geteuid()));
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let offset = (std::process::id() % u32::from(BLOCK_COUNT)) as u16;
    for i in 0..BLOCK_COUNT {
        let block = (offset + i) % BLOCK_COUNT;
        let path = dir.join(block.to_string());
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .with_context(|| format!("cannot open {}", path.display()))?;
        match lock.try_lock() {
            Ok(()) => {
                reserved.locks.push(lock);
                reserved.next = FIRST_PORT + block * PORTS_PER_BLOCK;
                reserved.end = reserved.next + PORTS_PER_BLOCK;
                return Ok(());
            }
            Err(TryLockError::WouldBlock) => {}
            Err(TryLockError::Error(e)) => {
                return Err(e).with_context(|| format!("cannot lock {}", path.display()));
            }
        }
    }
    bail!(
        "all {BLOCK_COUNT} blocks of ports are taken by other runs; see {}",
        dir.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_returns_a_port_twice() {
        let mut ports: Vec<u16> = (0..3 * PORTS_PER_BLOCK / 2)
            .map(|_| free_port().expect("a port"))
            .collect();
        ports.sort_unstable();
        let before = ports.len();
        ports.dedup();
        assert_eq!(before, ports.len());
    }
}

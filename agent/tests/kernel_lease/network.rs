//! Fixtures for the tests of the kernel lease, the packet filter that passes a server's traffic only until a deadline.
//! Each test gets its own network namespace, with a line echo server in place of PostgreSQL, and clients.

use agent_core::time::ClockReading;
use agent_fencing::clock;
use agent_fencing::kernel_lease::{PacketFilter, TableId};
use nix::sched::{CloneFlags, unshare};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Longer than any successful operation takes. It only limits how long a failing test hangs.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a test on a thread with its own network namespace, which disappears with the thread. Skips the test if
/// namespaces are not permitted. `name` appears only in that message.
pub fn in_network_namespace(name: &str, test: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
                test_support::skip("namespaces", format!("{name}: {error}"));
                return;
            }
            let up = Command::new("ip").args(["link", "set", "lo", "up"]).status();
            assert!(
                up.is_ok_and(|status| status.success()),
                "ip link set lo up; is iproute2 installed?"
            );
            test();
        });
        if let Err(panic) = thread.join() {
            std::panic::resume_unwind(panic);
        }
    });
}

pub fn from_now(milliseconds: u64) -> ClockReading {
    clock::read().plus(Duration::from_millis(milliseconds))
}

/// Attaches the packet filter for a server at `address`.
pub fn attach_test_filter(address: SocketAddr) -> PacketFilter {
    PacketFilter::attach(table_id(address), Box::new(clock::read))
        .expect("nf_tables is usable in a private network namespace")
}

pub fn table_id(address: SocketAddr) -> TableId {
    TableId::new(address, Path::new("/var/lib/pgctl"))
}

/// Starts a server that echoes each line. It runs until the test process exits.
pub fn echo(address: &str) -> SocketAddr {
    let listener = TcpListener::bind(address).expect("a free port");
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let _ = stream.set_nodelay(true);
                let mut reader = BufReader::new(&stream);
                let mut line = String::new();
                while reader.read_line(&mut line).is_ok_and(|length| length > 0) {
                    // `later N ...` is echoed after N milliseconds, like a commit that waits.
                    if let Some(rest) = line.strip_prefix("later ") {
                        let after = rest.split_whitespace().next().and_then(|n| n.parse().ok());
                        let after = after.expect("milliseconds");
                        std::thread::sleep(Duration::from_millis(after));
                    }
                    if (&stream).write_all(line.as_bytes()).is_err() {
                        break;
                    }
                    line.clear();
                }
            });
        }
    });
    address
}

/// A client that keeps its connection.
pub struct Client {
    stream: BufReader<TcpStream>,
}

impl Client {
    pub fn connect(address: SocketAddr) -> io::Result<Client> {
        let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        Ok(Client {
            stream: BufReader::new(stream),
        })
    }

    /// Connects, sends one line and returns the reply.
    pub fn ping(address: SocketAddr) -> io::Result<String> {
        Client::connect(address)?.round_trip("hello")
    }

    pub fn send(&mut self, line: &str) -> io::Result<()> {
        self.stream.get_mut().write_all(format!("{line}\n").as_bytes())
    }

    pub fn read_line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }

    pub fn round_trip(&mut self, line: &str) -> io::Result<String> {
        self.send(line)?;
        self.read_line()
    }
}

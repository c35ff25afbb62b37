//! Runs the renewals of the kernel lease (the packet filter that passes traffic until a deadline) in a separate
//! process, which tests can freeze and kill.

use crate::network::{attach_test_filter, from_now};
use agent_core::time::ClockReading;
use agent_fencing::clock;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use std::io::{BufRead, BufReader, Write};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const ADDRESS: &str = "PGCTL_TEST_RENEWER_ADDRESS";
const LEASE: &str = "PGCTL_TEST_RENEWER_LEASE_MS";
const PAUSE: &str = "PGCTL_TEST_RENEWER_PAUSE_MS";

/// The child process. It acts as a lease holder whose renewals are acknowledged immediately: it prints each deadline,
/// then opens the filter until that deadline. It stops renewing once a deadline has passed.
#[test]
#[ignore = "a process that other tests start"]
fn renewing_process() {
    let variable = |name: &str| std::env::var(name).expect("set by the parent test");
    let server: SocketAddr = variable(ADDRESS).parse().expect("an address");
    let lease: u64 = variable(LEASE).parse().expect("milliseconds");
    let pause = Duration::from_millis(variable(PAUSE).parse().expect("milliseconds"));
    let mut filter = attach_test_filter(server);
    filter.close().expect("arm and close the filter");
    let mut out = std::io::stdout();
    let mut deadline = from_now(lease);
    loop {
        writeln!(out, "\nuntil {} {}", deadline.boot_ns, deadline.raw_ns).expect("write to the parent test");
        let _ = filter.open_until(deadline);
        std::thread::sleep(pause);
        let next = from_now(lease);
        if clock::read().any_reached(deadline) {
            break;
        }
        deadline = next;
    }
    writeln!(out, "\nover").expect("the test listens");
    // Leave the filter as it is until the test kills this process.
    std::thread::sleep(Duration::from_secs(600));
}

pub struct Renewer {
    process: Child,
    status: Arc<Mutex<RenewerStatus>>,
}

#[derive(Default, Clone, Copy)]
struct RenewerStatus {
    /// The last deadline that the process printed.
    until: Option<ClockReading>,
    expired: bool,
}

impl Renewer {
    /// Starts the process in the calling thread's network namespace, and waits for its first renewal. Each renewal
    /// lasts `lease_ms`, and the process sleeps `pause_ms` between renewals.
    pub fn start(server: SocketAddr, lease_ms: u64, pause_ms: u64) -> Renewer {
        let mut process = Command::new(std::env::current_exe().expect("this test's program"))
            .args(["--exact", "renewer::renewing_process", "--ignored", "--nocapture"])
            .env(ADDRESS, server.to_string())
            .env(LEASE, lease_ms.to_string())
            .env(PAUSE, pause_ms.to_string())
            .stdout(Stdio::piped())
            .spawn()
            .expect("this test's program starts");
        let status = Arc::new(Mutex::new(RenewerStatus::default()));
        let output = BufReader::new(process.stdout.take().expect("piped"));
        let shared = status.clone();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                let mut shared = shared.lock().expect("no panic");
                match line.split(' ').collect::<Vec<_>>()[..] {
                    ["until", boot, raw] => {
                        shared.until = Some(ClockReading {
                            boot_ns: boot.parse().expect("a number"),
                            raw_ns: raw.parse().expect("a number"),
                        });
                    }
                    ["over"] => shared.expired = true,
                    _ => {}
                }
            }
        });
        let renewer = Renewer { process, status };
        test_support::wait_until("the first renewal", || renewer.status().until.is_some());
        renewer
    }

    fn status(&self) -> RenewerStatus {
        *self.status.lock().expect("no panic")
    }

    /// Returns the last deadline that the process may have requested. The process must be frozen or dead.
    pub fn last_deadline(&self) -> ClockReading {
        // Its last line may still be in the pipe.
        std::thread::sleep(Duration::from_millis(20));
        self.status().until.expect("the process printed a deadline")
    }

    /// Returns whether the process has noticed that its lease expired.
    pub fn has_expired(&self) -> bool {
        self.status().expired
    }

    /// Sends SIGSTOP and waits until all threads have stopped, which can take long on a busy machine.
    pub fn freeze(&self) {
        let process = Pid::from_raw(self.process.id() as i32);
        kill(process, Signal::SIGSTOP).expect("send SIGSTOP");
        let wait_status = waitpid(process, Some(WaitPidFlag::WUNTRACED));
        assert_eq!(wait_status, Ok(WaitStatus::Stopped(process, Signal::SIGSTOP)));
    }

    pub fn thaw(&self) {
        kill(Pid::from_raw(self.process.id() as i32), Signal::SIGCONT).expect("send SIGCONT");
    }

    /// Kills the process with SIGKILL.
    pub fn terminate(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Drop for Renewer {
    fn drop(&mut self) {
        self.terminate();
    }
}

//! A virtual switch with a port for each host, which can drop and shape traffic.
//!
//! The switch is a bridge in its own network namespace. The bridge and all veth pairs belong to namespaces that
//! disappear with their processes, so even a killed run leaves no interface behind.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, bail};
use nix::unistd::Uid;

use crate::children::{self, Lifetime};

/// The name of the switch port for this process and its clients.
const CLIENTS: &str = "clients";

/// Creates the bridge, prints "up" when it is ready, and then sleeps to keep the network namespace alive.
const SWITCH_SCRIPT: &str = "ip link set lo up && ip link add br0 type bridge && ip link set br0 up && echo up && \
                      exec >/dev/null && exec sleep infinity";

/// A host's connection to the switch.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SwitchPort {
    /// The switch-side interface, such as `h1`.
    pub(crate) interface: String,
    /// The host's address.
    pub address: Ipv4Addr,
}

/// The source or destination of the traffic that a fault affects.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum NetworkEndpoint {
    Host(SwitchPort),
    /// Everything outside the hosts: the clients and the test itself.
    Clients,
    /// Any source or destination.
    Any,
}

impl NetworkEndpoint {
    /// Returns the nftables match for this endpoint. `direction` is `iifname` for a source and `oifname` for a
    /// destination.
    fn rule(&self, direction: &str) -> String {
        match self {
            NetworkEndpoint::Host(port) => format!("{direction} \"{}\" ", port.interface),
            NetworkEndpoint::Clients => format!("{direction} \"{CLIENTS}\" "),
            NetworkEndpoint::Any => String::new(),
        }
    }
}

/// Traffic shaping for the packets that the switch sends to a host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shape {
    /// Limits the rate to `kbit` kilobits per second. Packets that would wait longer than 400 ms are dropped.
    Rate { kbit: u32 },
    /// Limits UDP to `bytes` per second and queues the excess without a time limit. TCP is unaffected.
    Datagrams { bytes: u32 },
    /// Delays each packet.
    Delay { ms: u32 },
}

/// The drop percentage of a complete cut.
const DROP_ALL: u8 = 100;

/// The virtual switch.
#[derive(Debug)]
pub struct Network {
    switch_process: Mutex<Child>,
    switch_pid: i32,
    /// The first three octets of the subnet. Hosts start at `.1`, and this process is `.254`.
    subnet: [u8; 3],
    /// The name of this process's interface to the switch.
    uplink: String,
    /// Whether the switch keeps running after this value is dropped.
    persistent: bool,
    /// The drop percentage for each source and destination.
    cuts: Mutex<BTreeMap<(NetworkEndpoint, NetworkEndpoint), u8>>,
    /// The interfaces that currently have a [`Shape`].
    shaped: Mutex<BTreeSet<String>>,
}

impl Network {
    /// Creates the switch and connects this process to it.
    ///
    /// # Errors
    ///
    /// Fails without root, iproute2 or kernel support for bridges.
    pub(crate) fn new(lifetime: Lifetime) -> Result<Network> {
        if !Uid::effective().is_root() {
            bail!("network namespaces for hosts require root; run as root, or use Lab::new() (loopback)");
        }
        let mut command = children::command("unshare", lifetime);
        command.args(["--net", "sh", "-c", SWITCH_SCRIPT]);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut switch_process = children::spawn(command)?;
        let stdout = switch_process.stdout.take().context("stdout is piped")?;
        let mut line = String::new();
        BufReader::new(stdout)
            .read_line(&mut line)
            .context("could not read the switch's output")?;
        if line.trim() != "up" {
            let output = switch_process.wait_with_output().context("the switch vanished")?;
            bail!(
                "could not create the switch: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        let switch_pid = switch_process.id() as i32;
        let (subnet, uplink) = connect_uplink(switch_pid)?;
        let network = Network {
            switch_process: Mutex::new(switch_process),
            switch_pid,
            subnet,
            uplink,
            persistent: lifetime == Lifetime::Detached,
            cuts: Mutex::default(),
            shaped: Mutex::default(),
        };
        network.in_switch(&format!("ip link set {CLIENTS} master br0 up"))?;
        Ok(network)
    }

    /// Returns the port for host number `index`, from 1 to 200.
    pub(crate) fn port(&self, index: u8) -> SwitchPort {
        let [a, b, c] = self.subnet;
        SwitchPort {
            interface: format!("h{index}"),
            address: Ipv4Addr::new(a, b, c, index),
        }
    }

    /// Returns the name of this process's interface to the switch.
    pub fn uplink(&self) -> &str {
        &self.uplink
    }

    /// Returns this process's address as seen from the hosts.
    pub fn client_address(&self) -> Ipv4Addr {
        let [a, b, c] = self.subnet;
        Ipv4Addr::new(a, b, c, 254)
    }

    /// Connects a newly powered-on host to the switch with a veth pair.
    pub(crate) fn plug_in(&self, port: &SwitchPort, init: i32) -> Result<()> {
        let SwitchPort { interface, address } = port;
        // After a power cut, the kernel removes the old veth pair only with a delay.
        self.in_switch(&format!(
            "ip link del {interface} 2>/dev/null; ip link add {interface} type veth peer name eth0 netns {init} && \
             ip link set {interface} master br0 up"
        ))?;
        // Keep the MAC address stable across power cycles. Otherwise stale ARP entries would make the host unreachable
        // for 30 s or more.
        let [a, b, c, d] = address.octets();
        run_in_netns(
            init,
            &format!(
                "ip link set lo up && ip link set eth0 address 02:00:{a:02x}:{b:02x}:{c:02x}:{d:02x} && \
                 ip addr add {address}/24 dev eth0 && ip link set eth0 up"
            ),
            None,
        )
    }

    /// Drops all packets from `from` to `to` until the network is healed. Requires nftables.
    pub fn cut_one_way(&self, from: NetworkEndpoint, to: NetworkEndpoint) -> Result<()> {
        let mut cuts = self.cuts.lock().unwrap_or_else(PoisonError::into_inner);
        cuts.insert((from, to), DROP_ALL);
        self.install(&cuts)
    }

    /// Randomly drops `percent` percent of the packets from `from` to `to` until the network is healed.
    pub fn drop_randomly(&self, from: NetworkEndpoint, to: NetworkEndpoint, percent: u8) -> Result<()> {
        let mut cuts = self.cuts.lock().unwrap_or_else(PoisonError::into_inner);
        cuts.insert((from, to), percent.min(DROP_ALL));
        self.install(&cuts)
    }

    /// Shapes the traffic to a host until the network is healed.
    ///
    /// # Errors
    ///
    /// Fails if the kernel lacks the queueing discipline (see [`Network::can_delay`]), or if `host` is not a host.
    pub fn shape(&self, host: &NetworkEndpoint, shape: Shape) -> Result<()> {
        let NetworkEndpoint::Host(SwitchPort { interface, .. }) = host else {
            bail!("only traffic to a host can be shaped, not to {host:?}")
        };
        let root = format!("tc qdisc replace dev {interface} root");
        let commands = match shape {
            Shape::Rate { kbit } => format!("{root} tbf rate {kbit}kbit burst 5kb latency 400ms"),
            Shape::Delay { ms } => format!("{root} netem delay {ms}ms"),
            // UDP (IP protocol 17) goes to the slow class 1:10, and all other traffic to the fast default class 1:20.
            Shape::Datagrams { bytes } => format!(
                "{root} handle 1: htb default 20 && \
                 tc class add dev {interface} parent 1: classid 1:10 htb rate {bytes}bps burst 100 cburst 100 quantum 1500 && \
                 tc class add dev {interface} parent 1: classid 1:20 htb rate 10gbit quantum 60000 && \
                 tc qdisc add dev {interface} parent 1:10 pfifo limit 1000 && \
                 tc filter add dev {interface} parent 1: protocol ip u32 match ip protocol 17 0xff flowid 1:10"
            ),
        };
        let mut shaped = self.shaped.lock().unwrap_or_else(PoisonError::into_inner);
        self.in_switch(&commands)?;
        shaped.insert(interface.clone());
        Ok(())
    }

    /// Returns whether the kernel can delay packets (netem).
    pub fn can_delay(&self) -> bool {
        self.in_switch("tc qdisc add dev lo root netem delay 1ms && tc qdisc del dev lo root")
            .is_ok()
    }

    /// Drops all packets between `a` and `b`, in both directions, until the network is healed.
    pub fn cut(&self, a: NetworkEndpoint, b: NetworkEndpoint) -> Result<()> {
        let mut cuts = self.cuts.lock().unwrap_or_else(PoisonError::into_inner);
        cuts.insert((a.clone(), b.clone()), DROP_ALL);
        cuts.insert((b, a), DROP_ALL);
        self.install(&cuts)
    }

    /// Removes all cuts, packet loss and traffic shaping.
    pub fn heal(&self) -> Result<()> {
        let mut shaped = self.shaped.lock().unwrap_or_else(PoisonError::into_inner);
        for interface in std::mem::take(&mut *shaped) {
            // If the host was power-cycled meanwhile, its new interface has no queueing discipline to delete.
            self.in_switch(&format!("tc qdisc del dev {interface} root 2>/dev/null || true"))?;
        }
        let mut cuts = self.cuts.lock().unwrap_or_else(PoisonError::into_inner);
        cuts.clear();
        self.install(&cuts)
    }

    /// Replaces the whole rule set in one transaction, so that no packet slips through during the update.
    fn install(&self, cuts: &BTreeMap<(NetworkEndpoint, NetworkEndpoint), u8>) -> Result<()> {
        let mut rules = String::from(
            "table bridge cuts {}\ndelete table bridge cuts\ntable bridge cuts { chain forward { \
             type filter hook forward priority 0; policy accept;\n",
        );
        for ((from, to), percent) in cuts {
            let chance = match *percent {
                DROP_ALL => String::new(),
                percent => format!("numgen random mod 100 < {percent} "),
            };
            writeln!(
                rules,
                "{}{}{chance}drop",
                from.rule("iifname"),
                to.rule("oifname")
            )?;
        }
        rules.push_str("}\n}\n");
        run_in_netns(self.switch_pid, "nft -f -", Some(&rules))
    }

    fn in_switch(&self, script: &str) -> Result<()> {
        run_in_netns(self.switch_pid, script, None)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        if self.persistent {
            return;
        }
        // Delete the uplink explicitly, because the kernel would remove it only after a delay.
        let _ = Command::new("ip")
            .args(["link", "del", &self.uplink])
            .stderr(Stdio::null())
            .status();
        let mut switch_process = self.switch_process.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = switch_process.kill();
        let _ = switch_process.wait();
    }
}

/// Connects this process to the switch, using a subnet that is not in use on this machine. RFC 2544 reserves
/// 198.18.0.0/15 for tests, so it cannot clash with a real network.
fn connect_uplink(switch: i32) -> Result<([u8; 3], String)> {
    let mut last_error = String::new();
    for attempt in 0..64_u32 {
        // The range has 512 subnets of size /24. Starting from the PID makes concurrent runs try different ones.
        let number = std::process::id().wrapping_add(attempt * 37) % 512;
        let subnet = [198, 18 + (number / 256) as u8, (number % 256) as u8];
        let [a, b, c] = subnet;
        let uplink = format!("pgctl-{number}");
        let taken = Command::new("ip")
            .args(["-4", "route", "show", "exact", &format!("{a}.{b}.{c}.0/24")])
            .output();
        if taken.is_ok_and(|taken| !taken.stdout.is_empty()) {
            continue;
        }
        // The interface name acts as a lock on the subnet: a concurrent run with the same number fails here.
        let script = format!(
            "ip link add {uplink} type veth peer name {CLIENTS} netns {switch} && \
             ip addr add {a}.{b}.{c}.254/24 dev {uplink} && ip link set {uplink} up"
        );
        let output = Command::new("sh")
            .args(["-c", &script])
            .output()
            .context("cannot run sh")?;
        if output.status.success() {
            return Ok((subnet, uplink));
        }
        last_error = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    }
    bail!("cannot connect to the switch: {last_error}")
}

/// Runs a shell script in the network namespace of process `pid`, without entering its other namespaces.
fn run_in_netns(pid: i32, script: &str, input: Option<&str>) -> Result<()> {
    let mut command = Command::new("nsenter");
    command
        .arg("--target")
        .arg(pid.to_string())
        .args(["--net", "--", "sh", "-c", script]);
    command.stdin(if input.is_some() {
        Stdio::piped()
    } else {
        Stdio::null()
    });
    command.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot start nsenter")?;
    if let (Some(input), Some(mut stdin)) = (input, child.stdin.take()) {
        stdin
            .write_all(input.as_bytes())
            .context("cannot write to the script")?;
    }
    let output = child.wait_with_output().context("cannot wait for nsenter")?;
    if !output.status.success() {
        bail!("{script}: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

//! Measures the CPU time of a cluster's agents and servers.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::time::{clock_getcpuclockid, clock_gettime};
use nix::unistd::Pid;

use crate::system::System;

/// The unit of the times in `/proc/PID/stat`.
const TICK: Duration = Duration::from_millis(10);

/// The CPU time that one node has used.
#[derive(Clone, Copy, Debug)]
pub struct NodeCpu {
    /// The agent's processes, including pgctl's guard.
    pub agent: Duration,
    /// The server's processes, including those that have exited.
    pub server: Duration,
}

/// Returns the CPU time that each data node has used so far.
pub fn read<S: System>(system: &S) -> Result<Vec<NodeCpu>> {
    let read_node = |node| {
        let processes = system.host(node).processes().into_iter();
        let server = processes.filter(|process| process.name.starts_with("postgres"));
        // Read the running processes first. One that exits meanwhile is then counted by its parent.
        let pids: Vec<i32> = server.map(|process| process.pid).collect();
        let running: Duration = pids.iter().filter_map(|pid| of_process(*pid).ok()).sum();
        let exited: Duration = pids.iter().filter_map(|pid| of_exited_children(*pid)).sum();
        Ok(NodeCpu {
            agent: of_processes(&system.agent_pids(node))?,
            server: running + exited,
        })
    };
    (0..system.servers().len()).map(read_node).collect()
}

/// Returns the CPU time that each data node has used since `before` was read.
pub fn since<S: System>(system: &S, before: &[NodeCpu]) -> Result<Vec<NodeCpu>> {
    let nodes = read(system)?.into_iter().zip(before);
    let used = nodes.map(|(now, before)| NodeCpu {
        agent: now.agent.saturating_sub(before.agent),
        server: now.server.saturating_sub(before.server),
    });
    Ok(used.collect())
}

/// CPU time by kind of process.
pub type Usage = BTreeMap<&'static str, Duration>;

/// The kind of the agents, their sessions, and the processes that their logins have ended.
pub const MANAGER: &str = "manager and its sessions";

/// Returns the CPU time that all data nodes have used so far.
pub fn by_kind_of_process<S: System>(system: &S) -> Result<Usage> {
    /// A part of a server process's title, and its kind.
    const KINDS: [(&str, &str); 6] = [
        (": walsender", "WAL senders"),
        (": walreceiver", "WAL receivers"),
        (": startup", "replay"),
        ("[local]", MANAGER),
        (": pgctl_", MANAGER),
        (": postgres postgres ", "client backends"),
    ];
    let mut usage = Usage::new();
    for node in 0..system.servers().len() {
        *usage.entry(MANAGER).or_default() += of_processes(&system.agent_pids(node))?;
        let processes = system.host(node).processes().into_iter();
        for process in processes.filter(|process| process.name.starts_with("postgres")) {
            let title = fs::read_to_string(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
            let kind = KINDS.iter().find(|(part, _)| title.contains(part));
            *usage.entry(kind.map_or("other", |(_, kind)| kind)).or_default() +=
                of_process(process.pid).unwrap_or_default();
            *usage.entry(MANAGER).or_default() += of_exited_children(process.pid).unwrap_or_default();
        }
    }
    Ok(usage)
}

/// Returns the total CPU time of the processes. Fails if one has exited.
pub fn of_processes(pids: &[i32]) -> Result<Duration> {
    pids.iter().map(|pid| of_process(*pid)).sum()
}

fn of_process(pid: i32) -> Result<Duration> {
    let time = clock_getcpuclockid(Pid::from_raw(pid)).and_then(clock_gettime);
    time.map(Duration::from)
        .with_context(|| format!("could not read the CPU time of process {pid}"))
}

fn of_exited_children(pid: i32) -> Option<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The name in parentheses may contain spaces. After it, `cutime` and `cstime` have the indexes 13 and 14.
    let fields = stat.rsplit(')').next()?.split_whitespace();
    let ticks: Option<u32> = fields
        .skip(13)
        .take(2)
        .map(|field| field.parse::<u32>().ok())
        .sum();
    Some(TICK * ticks?)
}

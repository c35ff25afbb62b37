//! Monitors the local server and its disks, and releases the lease if they are unhealthy.
//!
//! Several times a second, a dedicated thread evaluates [`give_way`] with the probe results and in-memory state. The
//! node loop evaluates the same rule; whichever is first releases the lease.
//!
//! Invariant: the thread never accesses the server or a disk, so neither a hung disk nor a busy node loop can delay it.

use super::node::{Node, ServerSide};
use super::node_loop::REPORT_FRESH;
use crate::probing::Probing;
use agent_core::decide::node::{NodeAction, NodeMemory, NodeView, give_way};
use agent_core::vitals::Vitals;
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const EVERY: Duration = Duration::from_millis(100);

/// Starts the probes and the health monitor. Both run until shutdown.
///
/// # Errors
///
/// Fails if a thread cannot be spawned.
pub fn start(node: &Arc<Node>, stop: watch::Receiver<bool>) -> std::io::Result<()> {
    let Some(server) = &node.server else { return Ok(()) };
    let ballast_bytes = node.consensus.state().settings.disk_ballast_bytes;
    let probing = Probing::start(&server.instance, ballast_bytes)?;
    let node = node.clone();
    std::thread::Builder::new()
        .name("watchman".to_owned())
        .spawn(move || {
            agent_ports::hardening::run_this_thread_first();
            while !*stop.borrow() {
                if let Some(server) = &node.server {
                    watch_once(&node, server, &probing);
                }
                std::thread::sleep(EVERY);
            }
        })?;
    Ok(())
}

fn watch_once(node: &Node, server: &ServerSide, probing: &Probing) {
    let vitals = probing.vitals();
    let state = node.consensus.state();
    probing.set_ballast(state.settings.disk_ballast_bytes);
    // The standbys show that WAL is being written even if the agent cannot query its own server.
    let peers = node.peers(node.clock.now(), REPORT_FRESH);
    let own = node.observed.borrow().as_ref().and_then(|(_, pg)| pg.position());
    let positions = peers
        .iter()
        .filter_map(|report| report.pg.as_ref()?.position())
        .chain(own);
    if let Some(end) = positions
        .filter(|position| position.timeline == state.timeline)
        .max()
    {
        probing.note_wal(end);
    }
    server.vitals.send_replace(vitals.clone());
    // Fast path: the rule never fires while all probes are on time.
    if vitals.are_in_time() {
        return;
    }
    let Some(decision) = view(node, &state, vitals).as_ref().and_then(give_way) else {
        return;
    };
    for action in &decision.actions {
        if let NodeAction::Fence { epoch, why } = action {
            tracing::warn!(%epoch, why, rule = decision.rule, "the health monitor is releasing the lease");
            node.lease.stop_renewing(*epoch);
            server.fencer.lease_over(*epoch);
            node.look_now.notify_one();
        }
    }
}

/// Builds a view from cached observations. Takes no lock that is held during disk I/O.
fn view<'a>(
    node: &Node,
    state: &'a agent_core::cluster::ClusterState,
    vitals: Vitals,
) -> Option<NodeView<'a>> {
    let mut pg = node.observed.borrow().as_ref()?.1.as_ref().clone();
    pg.vitals = vitals;
    let now = node.clock.now();
    let lease = node.lease.status();
    Some(NodeView {
        me: node.id(),
        state: Cow::Borrowed(state),
        now,
        pledge: lease.pledge,
        lease: lease.view(None),
        // The watchdog and the guard only affect promotions, which this thread does not decide.
        watchdog: None,
        backup: None,
        pg,
        conf: None,
        holder: None,
        peers: node.peers(now, REPORT_FRESH),
        memory: NodeMemory::default(),
    })
}

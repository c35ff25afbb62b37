//! Checks that the hosts have disk space for the second cluster of a major upgrade. The first is still serving clients,
//! and a full disk would stop it.

use agent_core::cluster::{ClusterState, TransferMode};
use agent_core::probe_results::Disk;
use agent_core::view::ClusterView;

/// Each volume must keep this much free, or a tenth of its size if that is less. A copy can write a lot between two
/// checks.
const MIN_FREE_BYTES: u64 = 10_000_000_000;

/// The space that a node needs, and its data volume.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NodeSpace {
    node: String,
    needed: u64,
    /// `None` if the node has not reported it.
    disk: Option<Disk>,
}

/// Describes each data node that lacks space for the new cluster, or has not reported its free space. The new data is
/// at most as large as the old, `bytes`.
pub(crate) fn check_space(
    state: &ClusterState,
    view: &ClusterView,
    bytes: u64,
    transfer: Option<TransferMode>,
) -> Vec<String> {
    let nodes = state.data_members().map(|(id, member)| {
        // In these modes, `pg_upgrade` copies no files on the primary's node (`holder`).
        let shares_files = matches!(
            transfer,
            Some(TransferMode::Link | TransferMode::Clone | TransferMode::Swap)
        );
        NodeSpace {
            node: member.name.clone(),
            needed: match shares_files && state.holder == Some(id) {
                true => 0,
                false => bytes,
            },
            disk: disks_of(view, id).into_iter().find(|disk| disk.data),
        }
    });
    shortfalls(nodes)
}

fn shortfalls(nodes: impl Iterator<Item = NodeSpace>) -> Vec<String> {
    let shortfall = |NodeSpace { node, needed, disk }: NodeSpace| {
        let Some((disk, free)) = disk.as_ref().and_then(|disk| Some((disk, disk.free_bytes?))) else {
            return Some(format!("{node}: free space unknown"));
        };
        let needed = needed.saturating_add(disk.full_threshold(MIN_FREE_BYTES));
        (free < needed).then(|| {
            let (free, total, needed) = (gigabytes(free), gigabytes(disk.total_bytes), gigabytes(needed));
            format!("{node}: {free} free of {total}, {needed} needed")
        })
    };
    nodes.filter_map(shortfall).collect()
}

/// Describes the first volume that is too full for copying to continue. The threshold is well above that of a full
/// disk.
pub(crate) fn find_low_volume(state: &ClusterState, view: &ClusterView) -> Option<String> {
    state.data_members().find_map(|(id, member)| {
        let disks = disks_of(view, id);
        let disk = disks.iter().find(|disk| disk.is_full(MIN_FREE_BYTES))?;
        Some(format!(
            "the volume of {} on {} has {} left",
            disk.purpose(),
            member.name,
            gigabytes(disk.free_bytes?)
        ))
    })
}

fn disks_of(view: &ClusterView, node: agent_core::ids::NodeId) -> Vec<Disk> {
    let report = view.reports.get(&node).and_then(|(_, report)| report.pg.as_ref());
    report.map(|pg| pg.probes.disks.clone()).unwrap_or_default()
}

fn gigabytes(bytes: u64) -> String {
    format!(
        "{}.{} GB",
        bytes / 1_000_000_000,
        bytes % 1_000_000_000 / 100_000_000
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requires_space_for_new_data_plus_margin() {
        let node_space = |free_bytes| NodeSpace {
            node: "n1".to_owned(),
            needed: 40_000_000_000,
            disk: Some(Disk {
                data: true,
                free_bytes,
                total_bytes: 100_000_000_000,
                ..Disk::default()
            }),
        };
        let check = |free| shortfalls([node_space(free)].into_iter());
        assert_eq!(check(Some(50_000_000_000)), [""; 0]);
        assert_eq!(
            check(Some(49_900_000_000)),
            ["n1: 49.9 GB free of 100.0 GB, 50.0 GB needed"]
        );
        assert_eq!(check(None), ["n1: free space unknown"]);
    }
}

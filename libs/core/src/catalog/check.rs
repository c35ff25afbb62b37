//! The checks behind the agents' decisions, which `pgctl explain` shows. Each ID states the condition that should hold.
//! A check with a summary is a health problem of its node.

use super::Remedy::{Command, Manual, Wait, WaitForChecks, WaitForWork};

entries! {
    /// Every commit that may have been acknowledged is on a node that has pledged. Bring back one of the named nodes,
    /// or [fail over manually](failover.md#manual-failover).
    ACKNOWLEDGED_COMMITS_ARE_KEPT = "acknowledged-commits-are-kept", [WaitForWork, Command, Manual];
    /// The agent's systemd unit is enabled. Run `sudo systemctl enable pgctl-agent`.
    AGENT_STARTS_AT_BOOT = "agent-starts-at-boot", [Manual], "would not return after a reboot";
    /// Another node can take over before the primary restarts. Fix the reported cause. Or run `pgctl restart --cancel`
    /// and repeat the restart with `--in-place`, which interrupts writes while the primary restarts.
    ANOTHER_NODE_TAKES_OVER = "another-node-takes-over", [WaitForChecks, Command];
    /// The cluster is not paused. Run `pgctl resume`. `pgctl switchover` and `pgctl failover` work while paused.
    AUTOMATION_IS_ON = "automation-is-on", [Command];
    /// The PostgreSQL binaries run and have the right major version. Reinstall the packages. This is a [takeover
    /// check](monitoring.md#takeover-checks).
    BINARIES_RUN = "binaries-run", [Manual];
    /// No certificate that `node.toml` names is in the last tenth of its lifetime and within two weeks of its
    /// expiration. Renew it, and run `pgctl reload`.
    CERTIFICATES_LAST = "certificates-last", [Command], "has a certificate that expires soon";
    /// The node is reachable at its address, and would accept the same clients as the primary. Remove the difference
    /// that the message names. This is a [takeover check](monitoring.md#takeover-checks).
    CLIENTS_ARE_ACCEPTED = "clients-are-accepted", [Command, Manual];
    /// The next node to restart is reporting, and commits do not currently depend on it. Get another standby streaming
    /// (see `pgctl list`), or cancel the remaining restarts with `pgctl restart --cancel`.
    COMMITS_GO_ON_MEANWHILE = "commits-go-on-meanwhile", [WaitForChecks];
    /// With `sync_site = other`, commits wait for another site. Set the `site` tags, and restore the remote standbys.
    COMMITS_REACH_ANOTHER_SITE = "commits-reach-another-site", [Manual], "commits without a copy at another site";
    /// PostgreSQL and the agent would start with their configuration files as they are on disk. Correct the file that
    /// the message names. This is a [takeover check](monitoring.md#takeover-checks).
    CONFIGURATION_IS_VALID = "configuration-is-valid", [Command, Manual];
    /// A connection slot is available to clients. Terminate idle sessions, add a pooler or raise `max_connections`.
    CONNECTIONS_ARE_FREE = "connections-are-free", [Manual], "has no free connections";
    /// No replication slot of an external consumer is invalidated, retains more WAL than the volume has free, or is
    /// inactive and has used half of `slot_budget_bytes`. Reconnect the consumer, or drop its slot on the primary.
    CONSUMERS_KEEP_UP = "consumers-keep-up", [Command, Manual], "has a replication slot that is far behind or lost";
    /// An empty node can be initialized from a backup or another standby. No action needed. The node is copied from the
    /// primary, and the message explains why.
    COPY_SPARES_THE_PRIMARY = "copy-spares-the-primary", [WaitForWork];
    /// The cluster has chosen the node that runs `initdb`. Start the missing agents. Every listed data node must report
    /// once.
    CREATOR_CHOSEN = "creator-chosen", [WaitForChecks];
    /// The data directory is a PostgreSQL data directory with the right version, owner and permissions. Follow the
    /// hint. The agent has not modified the directory.
    DATA_DIRECTORY_USABLE = "data-directory-usable", [Command, Manual];
    /// The new cluster of a major upgrade has received its data directory. Wait for `pg_upgrade`. Run `pgctl upgrade
    /// status` on the old cluster.
    DATA_IS_BROUGHT = "data-is-brought", [Command];
    /// The data directory has the cluster's system identifier. Move the foreign data away, or configure an empty
    /// directory. The agent never overwrites it.
    DATA_IS_OF_THIS_CLUSTER = "data-is-of-this-cluster", [Manual];
    /// After an in-place restore, the promotion target has the restored data. Bring back the named node, which has the
    /// only copy. If it is permanently lost, `pgctl failover --to NODE --accept-data-loss` returns to the data from
    /// before the restore.
    DATA_IS_ON_THE_RESTORED_LINE = "data-is-on-the-restored-line", [Manual];
    /// No rewind or copy was interrupted, and the data has not diverged. No action needed. The node is reinitialized
    /// once there is a primary.
    DATA_IS_WHOLE = "data-is-whole", [WaitForChecks];
    /// Every data node has reported the state of its data directory. Start the named agents. Fix a data directory that
    /// cannot be read, or move it away.
    DATA_NODES_REPORTED = "data-nodes-reported", [Manual];
    /// The database cluster has been initialized. Wait. If this persists, read the log of the node that runs `initdb`.
    DATABASE_EXISTS = "database-exists", [WaitForWork];
    /// The data and WAL volumes have more free space than `disk_reserve_bytes`, or a tenth of a small volume. [Free
    /// disk space](troubleshooting.md#a-disk-is-full).
    DISK_HAS_ROOM = "disk-has-room", [Manual], "has a full data or WAL volume";
    /// An uncached 4 KiB write, made every second, completes in time. Check the kernel log. A stalled primary can [fail
    /// over](failover.md#failure-detection).
    DISK_TAKES_WRITES = "disk-takes-writes", [Manual], "has a disk that is not completing writes";
    /// At a bootstrap with several data directories, each agent has found the end of its WAL. Wait. If WAL is missing
    /// or damaged, restore it or move that data directory away.
    END_OF_WAL_KNOWN = "end-of-wal-known", [WaitForWork, Manual];
    /// The grant ends the latest epoch. No action needed. Another decision was committed first.
    EPOCH_IS_NEWEST = "epoch-is-newest", [Wait(30)];
    /// This node may still use its epoch. Wait for the coordinator to grant a new epoch, to this or another node.
    EPOCH_NOT_OVER = "epoch-not-over", [WaitForChecks];
    /// The fence device has powered off the old primary. Shown during the attempt. Read the device's last response in
    /// the message, and run `pgctl fence test NODE`.
    FENCE_DEVICE_WORKS = "fence-device-works", [Wait(90)];
    /// The fencing mechanisms that the node relies on are usable. Follow the hint. This is a [takeover
    /// check](monitoring.md#takeover-checks).
    FENCING_WORKS = "fencing-works", [Command, Manual];
    /// The guard process is running and has confirmed the lease. The agent starts the guard automatically. Check its
    /// log for the cause, such as a process limit or a full or read-only state directory.
    GUARD_IS_UP = "guard-is-up", [Wait(30), Manual];
    /// The primary has reported its timeline history, so this node can detect divergence. Wait for the primary's first
    /// report after promotion.
    HISTORY_KNOWN = "history-known", [WaitForChecks];
    /// The primary's PostgreSQL address is known. Set `postgres.advertise` in the primary's `node.toml` and restart its
    /// agent.
    HOLDER_ADDRESS_KNOWN = "holder-address-known", [Wait(30)];
    /// The lease holder's server serves clients, a step toward that is making progress, or the cluster is paused. See
    /// [Keeping the lease](failover.md#keeping-the-lease). The node releases its lease, and a failover follows. If no
    /// node can take over, fix the reported problem or restore a standby.
    HOLDER_MAY_KEEP_LEASE = "holder-may-keep-lease", [WaitForChecks, Manual];
    /// This node can run its [hooks](operations.md#hooks), and those of its last event succeeded.
    HOOKS_SUCCEED = "hooks-succeed", [Manual], "has a hook that failed";
    /// The last long operation on the data directory, such as a rewind or copy, succeeded. Fix the reported error. The
    /// agent retries automatically.
    LAST_ATTEMPT_CAME_OFF = "last-attempt-came-off", [Manual];
    /// A majority of the voters is no longer bound to the lease holder. Wait. Within one promise duration, either the
    /// promises expire or the lease is renewed.
    LEASE_OVER = "lease-over", [Wait(30), Manual];
    /// A majority of the voters has confirmed the lease holder's epoch. Start the stopped agents, or restore the
    /// network between them.
    LEASE_VALID = "lease-valid", [Wait(30), Manual];
    /// The node can load the libraries that its configuration lists, and those that the primary uses. Install the
    /// package on this node. This is a [takeover check](monitoring.md#takeover-checks).
    LIBRARIES_LOAD = "libraries-load", [Manual];
    /// The standby has a copy of each logical replication slot, so consumers can continue after its promotion. The
    /// message names each missing slot with its reason and remedy. See [logical slots](failover.md#logical-slots).
    LOGICAL_SLOTS_ARE_KEPT = "logical-slots-are-kept", [Wait(60), Manual], "lacks replication slots of the primary";
    /// The new epoch's synchronous set names other data nodes. No action needed. The coordinator retries.
    NEW_RULE_FITS = "new-rule-fits", [Wait(30)];
    /// The agent knows every epoch that its node may have been granted, and thus whether a promotion was authorized.
    /// Make sure that a majority of the agents is running. The data stays untouched until the agent receives the latest
    /// state or the pledged epoch is granted.
    NEWEST_EPOCH_KNOWN = "newest-epoch-known", [Manual];
    /// The epoch that this node pledged to has been granted. See the other blocked checks. Meanwhile the node receives
    /// no WAL from the old primary.
    NEXT_EPOCH_GRANTED = "next-epoch-granted", [WaitForChecks];
    /// Enough time has passed since the last change of primary. Wait, or run `pgctl failover --to NODE`. See
    /// [`failover_pause_ms`](config.md#bootstrapfailover_pause_ms).
    NO_FLAPPING = "no-flapping", [Command];
    /// The cluster is not a standby cluster. `pgctl site status` shows the source cluster. Run `pgctl site promote`
    /// only after the source has stopped accepting writes.
    NO_OTHER_SITE_IS_FOLLOWED = "no-other-site-is-followed", [Wait(30), Command, Manual];
    /// No in-place restore is in progress. Check `pgctl restore --status`, then finish with `--commit` or `--abort`.
    NO_RESTORE_IN_THE_WAY = "no-restore-in-the-way", [WaitForWork, Command, Manual];
    /// The cluster is not stopped for `pg_upgrade` or replaced by the new version. Check `pgctl upgrade status`. To
    /// return to this cluster, run `pgctl upgrade abort` before the new version serves clients, or `pgctl upgrade
    /// rollback` afterward.
    NO_UPGRADE_IN_THE_WAY = "no-upgrade-in-the-way", [Command, Manual];
    /// The agent can start with `node.toml`. Meanwhile it uses the [last valid file](operations.md#apply-changes-to-nodetoml).
    /// Correct the file, and run `sudo systemctl reload pgctl-agent`.
    NODE_FILE_IS_VALID = "node-file-is-valid", [Manual], "has an invalid node.toml";
    /// The node has not been removed from the cluster. Stop its agent. To add the node again, empty its `state_dir` and
    /// run `pgctl member add`.
    NODE_IS_A_MEMBER = "node-is-a-member", [Manual];
    /// The node is not manually fenced. Resolve the reported reason, then run `pgctl unfence NODE`.
    NOT_FENCED_BY_HAND = "not-fenced-by-hand", [Command];
    /// A majority of every voter set has released the old epoch, so the old primary cannot write. Start a majority of
    /// the agents, or restore the network between them.
    OLD_HOLDER_IS_FENCED = "old-holder-is-fenced", [Manual];
    /// With `stonith = required`, the old primary is proven to be powered off, or has reported its server stopped.
    /// Repair the fence device (see `fence-device-works`), or bring back the old primary's agent. If you have verified
    /// that the machine is off, run `pgctl fence confirm NODE`.
    OLD_HOLDER_IS_OFF = "old-holder-is-off", [Wait(90), Command];
    /// In a switchover, the old primary has shut down cleanly. Wait. Its agent logs the sessions that block the
    /// shutdown.
    OLD_PRIMARY_STOPPED = "old-primary-stopped", [Wait(60)];
    /// All data directories have the same system identifier. Keep one, and give the other agents empty data
    /// directories.
    ONE_DATABASE = "one-database", [Manual];
    /// At bootstrap, one data directory contains the WAL of all others. Decide which one to keep. On the other nodes,
    /// stop PostgreSQL and move the data directory away.
    ONE_TIMELINE_HISTORY = "one-timeline-history", [Manual];
    /// The node is not rewound after its server has [run as a primary without the
    /// agent](disaster-recovery.md#run-the-primary-without-its-agent). Copy the rows that you need from it, and run
    /// `pgctl reinit NODE`.
    OUTSIDE_WRITES_ARE_KEPT = "outside-writes-are-kept", [Command, Manual],
        "may have commits that the primary lacks";
    /// The agents' roles have their current passwords, attributes and privileges. The primary's agent [repairs
    /// them](files.md#inside-the-data-directory).
    PASSWORDS_APPLIED = "passwords-applied", [Manual], "cannot set the passwords of the agents' roles";
    /// The agent can log in to each [PgBouncer](clients.md#pgbouncer) as an administrator, and its last command
    /// succeeded.
    POOLERS_RESPOND = "poolers-respond", [Manual], "cannot control a connection pooler";
    /// After a major upgrade's cutover, the node redirects the old ports to the new cluster.
    PORTS_ARE_FORWARDED = "ports-are-forwarded", [Manual], "cannot forward its ports to the upgraded cluster";
    /// The standby can authenticate to the primary. Restart the primary's agent. It restores the replication role and
    /// its `pg_hba.conf` entries while PostgreSQL keeps running.
    PRIMARY_ADMITS_STANDBY = "primary-admits-standby", [Manual];
    /// The new primary has completed the checkpoint that `pg_rewind` needs to see its timeline. Wait. The checkpoint
    /// starts right after promotion.
    PRIMARY_CHECKPOINTED = "primary-checkpointed", [WaitForWork];
    /// The last primary is not accepting commits without its agent. No node is promoted meanwhile. Start that agent,
    /// or stop that server.
    PRIMARY_HAS_ITS_AGENT = "primary-has-its-agent", [Manual], "finds the primary running without its agent";
    /// The primary has a free connection for the standby. Terminate unneeded WAL senders (see `pg_stat_replication`),
    /// or raise `max_wal_senders` or `max_connections`.
    PRIMARY_HAS_ROOM = "primary-has-room", [Manual];
    /// At bootstrap, the chosen data directory is not a standby of a server outside the cluster. List every node in
    /// `cluster.members`, empty each agent's `state_dir`, and restart the agents. If the primary is permanently gone,
    /// promote this server with `pg_ctl promote`, or remove `standby.signal` while it is stopped.
    PRIMARY_IS_A_MEMBER = "primary-is-a-member", [Manual];
    /// The server at the primary's address belongs to this cluster. Correct `postgres.advertise` in that node's
    /// `node.toml`, or its name resolution.
    PRIMARY_IS_OF_THIS_CLUSTER = "primary-is-of-this-cluster", [Manual];
    /// The standby can connect to the primary. Check name resolution, the network, firewalls and the primary's
    /// `listen_addresses`.
    PRIMARY_IS_REACHED = "primary-is-reached", [WaitForChecks, Manual];
    /// A primary is available to copy or switch over from. See the coordinator's checks in `pgctl explain`.
    PRIMARY_SERVES = "primary-serves", [WaitForChecks];
    /// Every node that writes depend on has a link to the Raft leader. Restore the network between the named nodes.
    /// Meanwhile, Raft leadership moves to a voter that has such a link.
    RAFT_LEADER_IS_REACHED = "raft-leader-is-reached", [Manual];
    /// The standby is replaying its WAL. The data is intact. The message names the cause: a configured delay, paused
    /// replay or a conflicting query.
    REPLAY_GOES_ON = "replay-goes-on", [Command, Manual];
    /// In the last 30 s, the agent could check the primary for transaction ID wraparound, waiting WAL files, lagging
    /// slots and unsafe subscriptions. Check the server log, and look for locks on system catalogs.
    RISKS_ARE_KNOWN = "risks-are-known", [Manual], "cannot be checked for outage risks";
    /// A node is available for the scheduled job that is due. Fix the problem reported for one of the nodes, raise
    /// `backup_lag_bytes`, or allow the primary with `backup_from`. After `backup_window_minutes`, this run is skipped.
    SCHEDULED_WORK_HAS_A_NODE = "scheduled-work-has-a-node", [Manual];
    /// The server responds to the agent. If this persists, check for exhausted memory, a stalled disk or a stopped
    /// process.
    SERVER_ANSWERS = "server-answers", [Wait(30), Command, Manual];
    /// No operation is running on the data directory. Wait for the operation that `pgctl list` shows.
    SERVER_FREE = "server-free", [WaitForWork];
    /// The server has replayed its local WAL. Wait; the message shows the progress. Meanwhile the server accepts no
    /// clients, and no commit waits for it. If its log shows that it waits for WAL and it has no upstream,
    /// [reinitialize it](members.md#reinitialize-a-standby).
    SERVER_HAS_REPLAYED = "server-has-replayed", [WaitForWork, Manual];
    /// After a requested restart, the server is streaming or accepting clients again. Run `pgctl explain --node NODE`.
    /// The remaining restarts wait for that node.
    SERVER_IS_BACK = "server-is-back", [WaitForWork];
    /// PostgreSQL is not in a shutdown that the agent did not begin. The agent kills the server if the shutdown stalls,
    /// and starts it again. While the cluster is paused, run `pg_ctl stop -m fast` or `pgctl resume`.
    SERVER_IS_NOT_STOPPING = "server-is-not-stopping", [Wait(60), Command];
    /// The running server has the version of the installed binaries. No action needed. The agent restarts it if it
    /// cannot stream otherwise.
    SERVER_RUNS_ITS_PROGRAMS = "server-runs-its-programs", [Wait(30)];
    /// In the last two minutes, the server exited fewer than three times within 30 s of starting. Fix the error in the
    /// [server log](files.md#logs). The agent retries. If a standby's files or WAL are damaged or missing, run `pgctl
    /// reinit NODE`. The hint offers that only for errors that it recognizes as damage.
    SERVER_STAYS_UP = "server-stays-up", [Wait(150), Command, Manual], "has a server that crashes repeatedly";
    /// The server responds on an open session, on a new session and, if primary, to a local commit. Check the load,
    /// `pg_hba.conf` and catalog locks. `pgctl restart NODE` also works for a hung server. See [health
    /// monitoring](failover.md#failure-detection).
    SERVER_WORKS = "server-works", [Command, Manual], "is slow to answer its agent, or rejects its logins";
    /// A restart stops no working server that is known to fail at its next start, and no primary whose successor is.
    /// Fix the reported cause. The restart fails if the cause remains 15 s after the request.
    SERVER_WOULD_RETURN = "server-would-return", [Manual];
    /// `max_connections` and related settings are at least as high as on the primary. No action needed. The agent
    /// restarts the standby with the primary's values. Until then it cannot replay or be promoted.
    SETTINGS_SUFFICE_FOR_REPLAY = "settings-suffice-for-replay", [Wait(30)];
    /// Every user setting and `pg_hba.conf` entry is valid, and none overrides a setting that the agent manages.
    /// Correct the named entry where you set it: with `pgctl config set`, with `ALTER SYSTEM`, in PostgreSQL's files
    /// (where the rejected line is now commented out) or in `node.toml`. After editing `node.toml`, run `pgctl-agent
    /// --check-config` and reload the agent. All other entries are in effect.
    SETTINGS_TAKE_EFFECT = "settings-take-effect", [Manual], "has settings that are not in effect";
    /// The standby's replication slot on the primary is usable. Wait. The primary's agent recreates it within seconds.
    /// An active slot is freed when its connection closes.
    SLOT_IS_READY = "slot-is-ready", [Wait(30), Manual];
    /// The standby's WAL does not extend past the point where the primary's timeline forked. No action needed. The
    /// standby is rewound after 10 s.
    STANDBY_IS_ON_THE_LINE = "standby-is-on-the-line", [Wait(90)];
    /// The standby is streaming from the primary. See the other blocked checks. The agent reinitializes the standby
    /// only if that fixes the cause, such as unavailable WAL. After 60 s, it restarts a standby that waits for WAL
    /// without requesting it, as PostgreSQL does at a damaged record. If the source of a standby cluster is a standby
    /// cluster too, promote one of the two, or follow the primary cluster.
    STANDBY_STREAMS = "standby-streams", [Wait(90), Manual];
    /// The agent can write to its state directory, whose volume has free space. Free space, or correct the permissions.
    /// This is a [takeover check](monitoring.md#takeover-checks).
    STATE_VOLUME_USABLE = "state-volume-usable", [Manual];
    /// With synchronous replication, every enabled subscription on the primary waits for the standbys. Otherwise it
    /// confirms changes that a failover can discard, and its publisher does not send them again. Run `ALTER
    /// SUBSCRIPTION NAME SET (synchronous_commit = on)`. PostgreSQL's default is `off`.
    SUBSCRIPTIONS_ARE_SAFE = "subscriptions-are-safe", [Command],
        "has a subscription that can lose rows in a failover";
    /// A [rehearsal](failover.md#switchover) has shown that writes will stop only briefly. Wait; the primary keeps
    /// serving. After an abort, fix the reported obstacle, reduce the write load or raise `switchover_deadline_ms`.
    SWITCHOVER_IS_QUICK = "switchover-is-quick", [WaitForWork, Manual];
    /// The last change of the synchronous set is complete. Wait until a connected standby confirms the WAL marker or is
    /// removed from the set.
    SYNCHRONOUS_SET_SETTLED = "synchronous-set-settled", [Wait(30)];
    /// The target is a data node that may be promoted. Choose another node, or remove the maintenance mode, fence or
    /// tag that the message names.
    TARGET_CAN_HOLD = "target-can-hold", [Command, Manual];
    /// The node to be promoted has the WAL of the other pledged nodes. Wait while it [catches
    /// up](failover.md#choice-of-the-new-primary). If it makes no progress, read its server log, and check that it can
    /// reach the source's PostgreSQL port.
    TARGET_HAS_CAUGHT_UP = "target-has-caught-up", [WaitForWork, Command, Manual];
    /// The target is in the synchronous set. Wait. It joins automatically once it streams.
    TARGET_IN_SYNC = "target-in-sync", [Wait(30), Command];
    /// No pledged node has more WAL than the target. Wait. In a failover the target catches up, or the coordinator
    /// chooses the most advanced node.
    TARGET_IS_FURTHEST = "target-is-furthest", [Wait(30), Command, Manual];
    /// The target's agent is reporting. Start that agent.
    TARGET_REPORTS = "target-reports", [Manual];
    /// The target is streaming with little lag. Start it, or wait until it catches up.
    TARGET_STREAMS = "target-streams", [WaitForWork, Manual];
    /// The target's WAL is on timelines that the cluster granted. Choose another node. This server was promoted
    /// manually, and is rewound once there is a primary.
    TIMELINES_WERE_GRANTED = "timelines-were-granted", [Wait(30)];
    /// PostgreSQL and the agent can load their keys and certificates, and the certificates are valid now. Correct the
    /// file, and run `pgctl reload`. This is a [takeover check](monitoring.md#takeover-checks).
    TLS_FILES_LOAD = "tls-files-load", [Command, Manual];
    /// The standby has the primary's major version. Give the node binaries and data of that version.
    VERSIONS_MATCH = "versions-match", [Manual];
    /// The node can assign the [virtual IP](clients.md#virtual-ip).
    VIRTUAL_IP_WORKS = "virtual-ip-works", [Manual], "cannot manage the virtual IP";
    /// The target and a majority of the voters can release the lease as soon as the old primary stops. Wait. A
    /// restarted agent releases nothing for one promise duration (2.3 s by default). The old primary keeps serving
    /// meanwhile.
    VOTERS_MAY_RELEASE = "voters-may-release", [Wait(30), Manual];
    /// On a primary without a pgctl repository, no WAL has waited over 10 s for a failing `archive_command`, or over 5
    /// minutes for any reason. Correct the command. The server log has its error.
    WAL_IS_ARCHIVED = "wal-is-archived", [Manual], "is not archiving its WAL";
    /// `pg_resetwal` has not run on the data directory. Start another data node, or [accept the
    /// loss](disaster-recovery.md#after-pg_resetwal).
    WAL_IS_INTACT = "wal-is-intact", [Command, Manual];
    /// The WAL that the standby needs next is available. Repair the archive (`pgctl repo`) or `restore_command`, unless
    /// the message says that the standby will be reinitialized.
    WAL_IS_TO_BE_HAD = "wal-is-to-be-had", [WaitForWork, Manual];
    /// With `fencing.watchdog = "required"`, the watchdog is armed before promotion. Fix the reported device or timing
    /// problem. Or set `automatic` in `node.toml` and reload the agent.
    WATCHDOG_ARMED = "watchdog-armed", [Wait(30), Manual];
    /// Every database was frozen within the last billion transactions, or within `autovacuum_freeze_max_age` plus 100
    /// million if that is more. End old and prepared transactions, drop abandoned replication slots, and run `VACUUM`
    /// in every database.
    WRAPAROUND_IS_DISTANT = "wraparound-is-distant", [Manual], "is approaching transaction ID wraparound";
}

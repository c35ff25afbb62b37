//! The problems that the assessment finds from the agents' reports and the cluster state. `pgctl status` shows them,
//! together with every blocked check of a node.

use super::Remedy::{Command, Manual, Wait, WaitForChecks};

entries! {
    /// The repositories keep receiving WAL, but the server keeps it until the command succeeds too.
    ARCHIVE_COMMAND_FAILS = "archive-command-fails", [Manual], "cannot archive with \"pgctl.archive_command\"",
        "Fix the cause. PostgreSQL retries within a minute.";
    /// `pgctl wal holes` lists them.
    ARCHIVE_GAPS = "archive-gaps", [Command], "the WAL archive has gaps",
        "Run \"pgctl backup create\", so that later times can be restored. The gap is reported until the older \
         backups expire. To delete all of those now, run \"pgctl backup expire --last 1 --grace 0s\".";
    /// WAL has waited for 10 s while archiving fails, for a minute after an earlier error, or for 5 minutes.
    ARCHIVING_LATE = "archiving-late", [Manual], "is not archiving its WAL",
        "Fix the cause. PostgreSQL retries within a minute. \"pgctl wal status\" shows the state of each repository.";
    /// There is no evidence either way, as during a change of primary.
    AVAILABILITY_UNKNOWN = "availability-unknown", [WaitForChecks, Manual], "it is not known whether clients can write",
        "Wait. \"pgctl explain\" shows what the cluster is waiting for.";
    /// See [comparison with the primary](backup.md#comparison-with-the-primary).
    BACKUP_DIFFERS = "backup-differs", [Command], "a restored backup differs from the primary",
        "Run \"pgctl backup create --node {node}\", then \"pgctl backup drill\". Check each standby with the drill's \
         option --standby.";
    BACKUP_FAILED = "backup-failed", [Command, Manual], "the last scheduled backup failed",
        "Fix the cause, and run \"pgctl backup create\".";
    /// The newest backup is over two days old, and no schedule explains that.
    BACKUP_OLD = "backup-old", [Command], "the newest backup is old",
        "Run \"pgctl backup create\", and check \"pgctl backup schedule show\".";
    BACKUP_UNRELIABLE = "backup-unreliable", [Command], "the newest backup is unreliable",
        "Run \"pgctl backup create --node {node}\", once the data of that node is intact.";
    /// The primary's agent lists the repositories when it takes over, and then about every minute.
    BACKUPS_UNKNOWN = "backups-unknown", [Wait(30)], "the backups have not been listed",
        "Wait. If this persists, \"pgctl wal status\" shows the state of each repository.";
    /// Only one of a standby and the primary has data checksums, so neither can be rewound from the other.
    CHECKSUMS_DIFFER = "checksums-differ", [Command], "differs from the primary in data checksums";
    /// Two nodes differ in a [shared key](config.md) of `node.toml`.
    CONFIGURATION_DIFFERS = "configuration-differs", [Command, Manual], "differs from",
        "Make these keys of node.toml, and the files that they name, equal on both nodes, and run \"sudo systemctl \
         reload pgctl-agent\". A parameter can also come from postgresql.conf or postgresql.auto.conf: remove it there, run \
         \"pgctl reload\", and use \"pgctl config set\". List an intended difference in \"node.overrides\".";
    CONFIGURATION_NOT_STORED = "configuration-not-stored", [Manual],
        "could not store the cluster's configuration in a repository",
        "Make sure that the agent on {node} can write to the repository. It retries every second.";
    /// Over 90% of the connections that clients may open are in use.
    CONNECTIONS_NEARLY_USED = "connections-nearly-used", [Manual], "has few free connections",
        "Terminate idle sessions, use a connection pooler, or increase \"max_connections\".";
    DATA_DAMAGED = "data-damaged", [Command, Manual], "had damaged data at its last backup",
        "Mount any missing volume. Otherwise make an intact node the primary, and run \"pgctl reinit {node}\". Then \
         run \"pgctl backup create --node {node}\".";
    /// Less than 10% of the volume is free.
    DISK_NEARLY_FULL = "disk-nearly-full", [Manual], "has a nearly full data or WAL volume",
        "Free or add space. \"pgctl doctor\" finds WAL that replication slots or archiving retain.";
    DRILL_FAILED = "drill-failed", [Command, Manual], "the last scheduled restore drill failed",
        "Fix the cause, and run \"pgctl backup drill\".";
    DUMP_FAILED = "dump-failed", [Manual], "the last scheduled dump failed",
        "Fix the cause. This is reported until a scheduled or manual dump of those databases succeeds.";
    EXPIRATION_FAILED = "expiration-failed", [Manual], "the last scheduled expiration failed",
        "Fix the cause. This is reported until a scheduled or manual expiration succeeds.";
    FENCED = "fenced", [Command], "is fenced", "Run \"pgctl unfence {node}\".";
    GUARD_MISSING = "guard-missing", [Manual], "has no guard process",
        "The agent starts the guard automatically. If this persists, check its log.";
    /// Writes would stop until an operator acts. A cluster of fewer than three agents always has this problem.
    LOSS_IS_FATAL = "loss-is-fatal", [Manual], "the cluster would not survive the loss of",
        "Keep each of these nodes running until the cause is fixed.";
    /// Writes would depend on a node that has a problem.
    LOSS_IS_RISKY = "loss-is-risky", [Manual], "the cluster might not survive the loss of",
        "Keep each of these nodes running until the cause is fixed.";
    /// The prediction lacks evidence.
    LOSS_IS_UNKNOWN = "loss-is-unknown", [Manual], "the cluster is not known to survive the loss of",
        "Keep each of these nodes running until the cause is fixed.";
    /// Without the agents whose state volumes fail, there is no majority.
    MAJORITY_AT_RISK = "majority-at-risk", [Manual],
        "the majority of the agents depends on the failing state volume of",
        "Fix these volumes now. Failover and changes to the cluster need a majority.";
    /// Some procedures stop after an error.
    NEEDS_OPERATOR = "needs-operator", [Command], "a procedure needs an operator";
    NO_BACKUP = "no-backup", [Command], "there is no complete, reliable backup", "Run \"pgctl backup create\".";
    /// The other agents may be down, or may be working without this one.
    NO_MAJORITY = "no-majority", [Manual], "is not in contact with a majority of the agents",
        "Start the other agents, or restore the network. If they are lost, see \"pgctl recover\". If they are running, \
         check their state volumes for free space and errors. Without a majority, no node can stay or become primary.";
    NO_RENEWALS = "no-renewals", [Manual], "receives no lease renewals from the primary",
        "Allow UDP traffic between all nodes on the port of \"peer.listen\".";
    /// Other nodes have one.
    NO_REPOSITORY = "no-repository", [Manual], "has no backup repository",
        "Add the cluster's repository to its node.toml, and reload its agent.";
    NOT_OBSERVED = "not-observed", [Manual], "has not observed its server recently",
        "If this persists, check the load and the agent's log on that node.";
    NOT_RESPONDING = "not-responding", [Manual], "is not responding", "Start its agent, or check its network.";
    /// The hint is that of the node's first blocked check, if it has one.
    NOT_STREAMING = "not-streaming", [Wait(30), Command, Manual], "is not streaming",
        "Wait. \"pgctl explain --node {node}\" shows what its agent is doing.";
    /// During a rolling upgrade of the agents, this raises no alarm.
    OLDER_AGENT = "older-agent", [Manual], "does not report takeover checks", "Upgrade its agent.";
    PAUSED = "paused", [Command], "automatic failover is paused", "Run \"pgctl resume\".";
    /// Its server is not replaced if it hangs.
    PRIMARY_IN_MAINTENANCE = "primary-in-maintenance", [Command], "is the primary, but is in maintenance mode",
        "Run \"pgctl switchover\", or \"pgctl member maintenance {node} off\".";
    /// See [failure detection](failover.md#failure-detection).
    PRIMARY_IS_SLOW = "primary-is-slow", [Command, Manual], "serves slowly",
        "Fix the cause. If it is confined to this machine, run \"pgctl switchover\".";
    PRIMARY_READ_ONLY = "primary-read-only", [Command], "the primary is read-only",
        "Run \"pgctl config set postgres.default_transaction_read_only=off\".";
    REPLAY_PAUSED = "replay-paused", [Command], "has paused WAL replay",
        "Run \"SELECT pg_wal_replay_resume()\" on that node.";
    REPORT_LATE = "report-late", [Manual], "has not reported for several seconds",
        "If this persists, check its agent and its network.";
    REPOSITORY_KEY_MISSING = "repository-key-missing", [Manual],
        "cannot archive without the repository's current encryption key",
        "Copy the key from a node that has it, set \"key_file\" in node.toml on {node}, and reload its agent.";
    REPOSITORY_KEY_OUTDATED = "repository-key-outdated", [Manual],
        "the repositories lack the new cluster secret, because the old one gave access to their keys",
        "Remove the old secret on all nodes. Then, for each repository, keep a copy of its key file, write a new key \
         to that file (openssl rand -hex 32), give the copy to pgctl repo rekey as --old-key-file, and install the new \
         key on the other nodes.";
    REPOSITORY_UNUSABLE = "repository-unusable", [Manual], "cannot use the cluster's shared backup repository",
        "Check that every data node reaches the same repository. \"pgctl wal status\" shows each node's.";
    /// `doctor` also reports changes that are pending on every node.
    RESTART_PENDING = "restart-pending", [Command], "needs a restart for changes that are not pending on the primary",
        "Run \"pgctl restart --pending\".";
    SERVICE_IS_UNKNOWN = "service-is-unknown", [Manual], "cannot probe primary",
        "Check its access to the PostgreSQL port. Until then, a primary that stops serving may not be replaced.";
    /// Over 256 MiB of WAL are not replayed, and the standby has no `delay` tag.
    STANDBY_BEHIND = "standby-behind", [Manual], "is far behind the primary",
        "If the lag keeps growing, look for a long query, a slow disk or a slow network on {node}.";
    /// See [comparison with the primary](backup.md#comparison-with-the-primary).
    STANDBY_DIFFERS = "standby-differs", [Command], "has data that differs from the primary",
        "Find out which node is right. If the primary is, run \"pgctl reinit {node}\", then \"pgctl backup drill \
         --standby {node}\".";
    /// Another server, such as a file-system copy of this standby, confirms commits under its name. A failover can lose
    /// them.
    STANDBY_NAME_IN_USE = "standby-name-in-use", [Manual], "shares its replication name with another server",
        "Find the other server by its address in pg_stat_replication on the primary. Stop it, or give it another \
         application_name and slot.";
    SYNC_DEGRADED = "sync-degraded", [Command, Manual], "commits wait for fewer standbys than configured";
    /// See [`binaries-run`](#binaries-run).
    TAKEOVER_BINARIES = "takeover-binaries", [Manual], "cannot run its PostgreSQL binaries";
    /// See [`clients-are-accepted`](#clients-are-accepted).
    TAKEOVER_CLIENTS = "takeover-clients", [Command, Manual], "cannot accept all of the cluster's clients";
    /// See [operating system upgrades](operations.md#operating-system-upgrades).
    TAKEOVER_COLLATIONS = "takeover-collations", [Command, Manual], "may sort text differently than its indexes";
    /// See [`configuration-is-valid`](#configuration-is-valid).
    TAKEOVER_CONFIGURATION = "takeover-configuration", [Command, Manual],
        "would not start with its configuration files";
    /// See [`data-directory-usable`](#data-directory-usable).
    TAKEOVER_DATA_DIRECTORY = "takeover-data-directory", [Command, Manual], "would not start from its data directory";
    /// See [`fencing-works`](#fencing-works).
    TAKEOVER_FENCING = "takeover-fencing", [Command, Manual], "cannot use a configured fencing mechanism";
    /// See [`hooks-succeed`](#hooks-succeed).
    TAKEOVER_HOOKS = "takeover-hooks", [Manual], "cannot run a hook";
    /// See [`libraries-load`](#libraries-load).
    TAKEOVER_LIBRARIES = "takeover-libraries", [Manual], "cannot load a required library";
    /// The check belongs to a newer agent, which supplies the cause and the hint.
    TAKEOVER_OTHER = "takeover-other", [Manual], "fails a takeover check";
    /// See [`poolers-respond`](#poolers-respond).
    TAKEOVER_POOLERS = "takeover-poolers", [Manual], "cannot control a connection pooler";
    /// See [`replay-goes-on`](#replay-goes-on).
    TAKEOVER_REPLAY = "takeover-replay", [Command, Manual], "is not replaying WAL";
    /// See [`logical-slots-are-kept`](#logical-slots-are-kept).
    TAKEOVER_SLOTS = "takeover-slots", [Manual], "lacks replication slots of the primary";
    /// See [`state-volume-usable`](#state-volume-usable).
    TAKEOVER_STATE_VOLUME = "takeover-state-volume", [Manual],
        "cannot write to its state directory, or has little space there";
    /// See [`tls-files-load`](#tls-files-load).
    TAKEOVER_TLS = "takeover-tls", [Command, Manual], "cannot load its TLS key or certificate";
    TAKEOVER_UNKNOWN = "takeover-unknown", [Command, Manual], "has takeover checks without a result",
        "If this persists, check the agent's log on that node.";
    /// See [`virtual-ip-works`](#virtual-ip-works).
    TAKEOVER_VIRTUAL_IP = "takeover-virtual-ip", [Manual], "cannot take the virtual IP";
    /// The summary names the first requirement that is missing: a lease, a serving primary, or synchronous standbys.
    UNAVAILABLE = "unavailable", [WaitForChecks, Command, Manual], "clients cannot write",
        "Run \"pgctl explain\", and follow its hints.";
    /// After the cutover, the summary is that the upgrade can no longer be rolled back.
    UPGRADE_AT_RISK = "upgrade-at-risk", [Command, Manual],
        "replication between the clusters of the upgrade has stopped",
        "Fix this error on the subscribing cluster's primary, whose Unix socket accepts the superuser with \
         PGOPTIONS=-clocal_preload_libraries= in the environment. If the upgrade is paused, then run \"pgctl upgrade \
         resume\".";
    VERIFICATION_FAILED = "verification-failed", [Command, Manual], "backup verification has failed",
        "Fix the cause; \"pgctl backup verify --repair\" uses any intact copy. This is reported until a \
         verification succeeds, and while a damaged object is neither repaired nor expired.";
    WATCHDOG_MISSING = "watchdog-missing", [Manual], "lacks its required watchdog",
        "Provide the device, or change \"fencing.watchdog\" in node.toml.";
}

---
# Variables of the whole cluster

# The inventory group that contains every node of the cluster, and no other host.
pgctl_group: pgctl
pgctl_cluster_name: main
# Whether a cluster may be created if no host has one. Pass it to the first run only: -e pgctl_create=true
pgctl_create: false
# More options for "pgctl init", such as [--initdb-option=--locale=C.UTF-8]. They are only used to create the cluster.
pgctl_init_options: []
# The backup repository of a new cluster: a directory that all data nodes share, or s3://BUCKET/PREFIX.
pgctl_repository: ""
# The key that encrypts that repository: 64 hexadecimal digits, from "openssl rand -hex 32". Keep it in Ansible Vault.
# The role never adds or replaces the key of an existing cluster.
pgctl_repository_key: ""

# The role writes these two into each node.toml, and restarts the agent. It leaves the key alone if the variable is null.
# The retention policy of every repository, such as {within: 14d, weekly: 5}. Backups expire only if pgctl_settings
# also has expire_schedule. {} removes the policy.
pgctl_retention: null
# The names and addresses of proxies and virtual IPs, for the servers' certificates (postgres.names).
pgctl_certificate_names: null

# Required: the .deb file on the control node, under the name that "make package" gave it. Another version updates
# the nodes.
pgctl_package: ""
# Required: PostgreSQL's major version, such as 15.
pgctl_postgresql_major: ""
# The version of the PostgreSQL packages, as "apt-cache madison postgresql-15" shows it. Another version updates the
# nodes. If it is empty, a new node gets apt's candidate, and no node is updated.
pgctl_postgresql_version: ""
# More packages for the data nodes, such as extensions. They are installed if missing, but not updated.
pgctl_extra_packages: []

# Cluster settings, with the keys of "pgctl config set". postgres.hba and postgres.ident also take a list of entries.
# postgres.hba replaces the entry that "pgctl init" has stored. If you remove the key later, no client can connect.
# A key that you remove is reset. Settings that the role has never set are left alone.
pgctl_settings: {}
# Whether to perform pending restarts. Otherwise they are only reported. An update of PostgreSQL always restarts.
pgctl_restart: true

# Roughly how many seconds to wait for a healthy cluster, before and after each step.
pgctl_health_timeout: 120
# IDs of problems that do not prevent an update or a restart, from safety.problems in "pgctl status -o json".
pgctl_ignored_problems: []

# Variables of each host. They cannot change once the node is set up.

pgctl_node_name: "{{ inventory_hostname_short }}"
# Whether the node only votes, and has no PostgreSQL.
pgctl_witness: false
# The address at which the other nodes reach this one. If it is empty, pgctl detects it.
pgctl_address: ""
# If it is empty, the directory is /var/lib/postgresql/CLUSTER_NAME.
pgctl_data_dir: ""
# More options for this node's "pgctl init" or "pgctl join", such as [--port, 5433].
pgctl_node_options: []

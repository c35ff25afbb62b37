# In the style of autobase: many parameters, Debian's layout, and a watchdog.
scope: postgres-cluster
name: pgnode01
namespace: /service
log: {level: INFO, dir: /var/log/patroni}
restapi: {listen: "0.0.0.0:8008", connect_address: "10.3.0.1:8008"}
etcd3: {hosts: "10.3.0.1:2379,10.3.0.2:2379"}
bootstrap:
  dcs:
    master_start_timeout: 300
    synchronous_mode: false
    synchronous_node_count: 1
    postgresql:
      parameters:
        max_connections: 1000
        superuser_reserved_connections: 5
        max_locks_per_transaction: 512
        huge_pages: try
        wal_keep_size: 2GB
        max_wal_senders: 10
        max_replication_slots: 10
        max_slot_wal_keep_size: 30GB
        hot_standby_feedback: on
        wal_receiver_status_interval: 10s
        tcp_keepalives_count: 10
        tcp_keepalives_idle: 300
        tcp_keepalives_interval: 30
        synchronous_commit: on
        shared_preload_libraries: pg_stat_statements,auto_explain
        pg_stat_statements.max: 10000
postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.3.0.1:5432
  data_dir: /var/lib/postgresql/17/main
  config_dir: /etc/postgresql/17/main
  parameters: {unix_socket_directories: /var/run/postgresql}
  create_replica_methods: [basebackup]
watchdog: {mode: automatic, device: /dev/watchdog, safety_margin: 5}
tags: {nosync: false, nofailover: false}

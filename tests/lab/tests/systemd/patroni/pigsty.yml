# In the style of Pigsty: config_dir equals data_dir, and there are several socket directories and custom tags.
scope: pg-meta
name: pg-meta-1
restapi: {listen: "0.0.0.0:8008", connect_address: "10.4.0.1:8008", verify_client: optional}
etcd3: {hosts: "10.4.0.1:2379", protocol: https}
tags: {clonefrom: true, version: '17', spec: 2C.4G.100G}
watchdog: {mode: 'off'}
bootstrap:
  dcs:
    failsafe_mode: true
    primary_start_timeout: 10
    synchronous_mode: true
    synchronous_mode_strict: true
    postgresql:
      parameters:
        wal_level: logical
        max_wal_senders: 50
        max_replication_slots: 50
        max_slot_wal_keep_size: 30GB
        wal_receiver_timeout: 60s
        commit_delay: 20
        idle_in_transaction_session_timeout: 10min
        track_commit_timestamp: on
postgresql:
  listen: 0.0.0.0:5432
  connect_address: 10.4.0.1:5432
  data_dir: /pg/data
  config_dir: /pg/data
  parameters: {unix_socket_directories: '/var/run/postgresql, /tmp'}
  recovery_conf: {restore_command: 'pgbackrest --stanza=pg-meta archive-get %f "%p"'}

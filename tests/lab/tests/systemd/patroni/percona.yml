# In the style of Percona's guide: permanent slots, and pg_hba under bootstrap.
namespace: percona_lab
scope: cluster_1
name: node1
restapi: {listen: "0.0.0.0:8008", connect_address: "10.5.0.1:8008"}
etcd3: {host: "10.5.0.1:2379"}
bootstrap:
  dcs:
    slots: {percona_cluster_1: {type: physical}}
    postgresql:
      parameters:
        wal_level: replica
        hot_standby: "on"
        wal_keep_segments: 10
        max_wal_senders: 5
        logging_collector: 'on'
        max_wal_size: '10GB'
        archive_mode: "on"
        archive_command: "cp -f %p /home/postgres/archived/%f"
  pg_hba:
    - host all all 0.0.0.0/0 md5
postgresql:
  cluster_name: cluster_1
  listen: 0.0.0.0:5432
  connect_address: 10.5.0.1:5432
  data_dir: /var/lib/postgresql/17/main
  parameters: {unix_socket_directories: "/var/run/postgresql/"}
  basebackup: {checkpoint: 'fast'}

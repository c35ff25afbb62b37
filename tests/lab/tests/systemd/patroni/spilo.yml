# In the style of Spilo: anchors, and the name and scope under postgresql.
scope: &scope acid-demo
kubernetes: {use_endpoints: true}
restapi: {listen: ":8008", connect_address: "10.2.0.5:8008"}
bootstrap:
  post_init: /scripts/post_init.sh
  dcs:
    postgresql:
      use_slots: true
      parameters:
        archive_mode: "on"
        archive_timeout: 1800s
        wal_level: hot_standby
        wal_log_hints: "on"
        tcp_keepalives_idle: 900
        log_line_prefix: '%t [%p]: [%l-1] %c %x %d %u %a %h '
        autovacuum_vacuum_scale_factor: 0.02
postgresql:
  name: acid-demo-0
  scope: *scope
  listen: '*:5432'
  connect_address: 10.2.0.5:5432
  data_dir: /home/postgres/pgdata/pgroot/data
  use_unix_socket: true
  callbacks: {on_role_change: /scripts/on_role_change.sh}
  parameters:
    archive_command: /bin/true
    shared_buffers: 100MB
    log_destination: csvlog
    log_directory: ../pg_log
    log_file_mode: '0644'
  pg_hba:
    - local all all trust
    - hostnossl all all all reject
    - hostssl all all all md5

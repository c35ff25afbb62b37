# In the style of Debian's pg_createconfig_patroni.
scope: "15-main"
namespace: "/postgresql-common/"
name: db1.example.org
consul: {host: "127.0.0.1:8500"}
restapi: {listen: "10.6.0.1:8008", connect_address: "10.6.0.1:8008"}
bootstrap:
  method: pg_createcluster
  pg_createcluster: {command: /usr/share/patroni/pg_createcluster_patroni}
  dcs:
    check_timeline: true
    postgresql:
      remove_data_directory_on_rewind_failure: true
      pg_hba:
        - local all all peer
        - host all all 10.6.0.0/24 md5
postgresql:
  listen: "*:5432"
  connect_address: 10.6.0.1:5432
  use_unix_socket: true
  data_dir: /var/lib/postgresql/15/main
  config_dir: /etc/postgresql/15/main
  parameters:
    unix_socket_directories: '/var/run/postgresql/'
    logging_collector: 'on'
    log_directory: '/var/log/postgresql'
    log_filename: 'postgresql-15-main.log'

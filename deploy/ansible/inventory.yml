---
# An example. roles/pgctl/defaults/main.yml describes the variables.
pgctl:
  hosts:
    n1:
      ansible_host: 10.0.0.1
    n2:
      ansible_host: 10.0.0.2
    n3:
      ansible_host: 10.0.0.3
  vars:
    pgctl_package: pgctl_0.6.0-1_amd64.deb
    pgctl_postgresql_major: 15
    pgctl_postgresql_version: 15.18-0+deb12u1
    pgctl_settings:
      postgres.max_connections: 200
      postgres.work_mem: 16MB

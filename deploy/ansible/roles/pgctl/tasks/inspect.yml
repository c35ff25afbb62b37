---
# Sets pgctl_plan, or stops the play. Changes nothing.
- name: Choose the host that runs the cluster's tasks
  ansible.builtin.set_fact:
    pgctl_runner: "{{ inventory_hostname }}"
  run_once: true

# A host that is left out may have the cluster. Other strategies ignore run_once, and would update nodes concurrently.
- name: Require all hosts of the cluster in one batch
  ansible.builtin.assert:
    that:
      - ansible_play_batch | sort == groups[pgctl_group] | default([]) | sort
      - pgctl_runner == ansible_play_batch | first
    fail_msg: >-
      The play must run on exactly the hosts of group "{{ pgctl_group }}"
      ({{ groups[pgctl_group] | default([]) | join(', ') }}), but runs on {{ ansible_play_batch | join(', ') }}.
      Make every host reachable, and do not use --limit, serial, or a strategy other than linear.
    quiet: true

- name: Read the package versions
  ansible.builtin.command:
    argv: "{{ ['dpkg-query', '--show', '--showformat=${Package} ${Version} ${db:Status-Status}\n'] + pgctl_names }}"
    expand_argument_vars: false
  vars:
    pgctl_names: "{{ ['dpkg', 'pgctl', 'postgresql-*'] + pgctl_extra_packages }}"
  register: pgctl_dpkg
  check_mode: false
  changed_when: false
  failed_when: false

- name: Search for the files of a node or a database
  ansible.builtin.shell:
    cmd: |
      for file in /etc/pgctl/{node.toml,cluster.key} /var/lib/pgctl/{identity.json,raft.log} \
        {/var/lib/postgresql/*,/var/lib/postgresql/*/*,{{ pgctl_data_dir | quote }}}/global/pg_control; do
        if test -e "$file"; then echo "$file"; fi
      done
    executable: /bin/bash
  register: pgctl_files
  check_mode: false
  changed_when: false

- name: Query the node
  when: "'/etc/pgctl/node.toml' in pgctl_files.stdout_lines"
  check_mode: false
  block:
    - name: Read the node's configuration
      ansible.builtin.command: pgctl-agent --dump-config --config /etc/pgctl/node.toml
      register: pgctl_config
      changed_when: false
      failed_when: false

    - name: Read the digests of the repository keys
      ansible.builtin.shell:
        cmd: |
          set -o pipefail
          for file in {{ pgctl_config.stdout | pgctl_key_files | map('quote') | join(' ') }}; do
            tr -d '[:space:]' < "$file" | tr A-F a-f | sha256sum | cut -d' ' -f1
          done
        executable: /bin/bash
      when: pgctl_config.rc == 0 and pgctl_repository_key | length > 0
      register: pgctl_keys
      changed_when: false
      no_log: true

    - name: Read the cluster's state
      ansible.builtin.command: pgctl status -o json
      register: pgctl_status
      changed_when: false
      failed_when: false

- name: Collect the host's facts and variables
  ansible.builtin.set_fact:
    pgctl_inspection:
      host: "{{ inventory_hostname }}"
      dpkg: "{{ pgctl_dpkg }}"
      files: "{{ pgctl_files.stdout_lines }}"
      config: "{{ pgctl_config }}"
      status: "{{ pgctl_status }}"
      key_digests: "{{ pgctl_keys.stdout_lines | default([]) }}"
      name: "{{ pgctl_node_name }}"
      witness: "{{ pgctl_witness | bool }}"
      address: "{{ pgctl_address }}"
      data_dir: "{{ pgctl_data_dir }}"
      options: "{{ pgctl_node_options }}"
      package: "{{ pgctl_package }}"
      extra_packages: "{{ pgctl_extra_packages }}"
      shared:
        pgctl_cluster_name: "{{ pgctl_cluster_name }}"
        pgctl_create: "{{ pgctl_create | bool }}"
        pgctl_init_options: "{{ pgctl_init_options }}"
        pgctl_repository: "{{ pgctl_repository }}"
        pgctl_repository_key: "{{ pgctl_repository_key | pgctl_key_digest }}"
        pgctl_retention: "{{ pgctl_retention }}"
        pgctl_postgresql_major: "{{ pgctl_postgresql_major | string }}"
        pgctl_postgresql_version: "{{ pgctl_postgresql_version | string }}"
        pgctl_settings: "{{ pgctl_settings | pgctl_digest }}"
      errors: "{{ pgctl_settings | pgctl_settings_errors }}"
  no_log: true

- name: Plan the changes
  run_once: true
  block:
    - name: Compare the hosts with the variables
      ansible.builtin.set_fact:
        pgctl_plan: "{{ groups[pgctl_group] | map('extract', hostvars, 'pgctl_inspection') | pgctl_plan }}"

    - name: Stop if the state is unclear
      ansible.builtin.fail:
        msg: "{{ pgctl_plan.errors }}"
      when: pgctl_plan.errors | length > 0

    - name: Show the plan
      ansible.builtin.debug:
        msg: "{{ pgctl_plan.summary }}"
      when: pgctl_plan.summary | length > 0
      changed_when: ansible_check_mode

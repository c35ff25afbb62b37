---
- name: Create the cluster
  run_once: true
  block:
    - name: Create the directory for the repository key
      ansible.builtin.file:
        path: /etc/pgctl
        state: directory
        mode: u+rwx
      delegate_to: "{{ pgctl_plan.contact }}"
      when: pgctl_repository_key | length > 0

    # "pgctl join" copies it to the other nodes.
    - name: Write the repository key
      ansible.builtin.copy:
        content: "{{ pgctl_repository_key | trim }}\n"
        dest: /etc/pgctl/repository.key
        mode: "0600"
        backup: true
      delegate_to: "{{ pgctl_plan.contact }}"
      when: pgctl_repository_key | length > 0
      diff: false
      no_log: true

    - name: Initialize the first node
      ansible.builtin.command:
        argv: "{{ ['pgctl', 'init', '-o', 'json'] + pgctl_plan.nodes[pgctl_plan.contact].options }}"
      delegate_to: "{{ pgctl_plan.contact }}"
      register: pgctl_token
      changed_when: true
      failed_when: false
      no_log: true

    - name: Revoke the join token that was printed
      ansible.builtin.import_tasks: revoke.yml

    - name: Require a running service
      ansible.builtin.fail:
        msg: "The agent of {{ pgctl_plan.contact }} was not started. The role needs systemd."
      when: not (pgctl_token.stdout | from_json).started

# SIGUSR2 makes the agent switch over and stop PostgreSQL, unless it has left. Configuration, state and data remain.
if [ -d /run/systemd/system ]; then
  systemctl show --property=ExecStart pgctl-agent.service | grep -q path=/usr/bin/pgctl-agent || exit 0
  if systemctl is-active --quiet pgctl-agent.service &&
    ! systemctl show --property=StatusText pgctl-agent.service | grep -q 'has left pgctl'; then
    cat >&2 <<'EOF'
This node is a member of a cluster. Its PostgreSQL server stops now, after a switchover if it is the primary.
That server cannot run without pgctl, and will lack later commits. Install pgctl again, and then:
  - to keep the node, do nothing else;
  - to keep PostgreSQL on all nodes without pgctl, run "sudo pgctl leave" before you remove the package;
  - to retire only this node, run "sudo pgctl leave --node" before you remove the package.
EOF
    # The next installation starts the agent again. One that an operator has stopped stays stopped.
    touch /var/lib/pgctl/package-removed || true
  fi
  override=/run/systemd/system/pgctl-agent.service.d
  mkdir -p $override
  printf '[Service]\nKillSignal=SIGUSR2\n' >$override/remove.conf
  systemctl daemon-reload
  systemctl stop pgctl-agent.service || true
  rm $override/remove.conf
  rmdir --ignore-fail-on-non-empty $override
fi

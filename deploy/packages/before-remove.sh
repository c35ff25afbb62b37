# SIGUSR2 makes the agent switch over and stop PostgreSQL. Configuration, state and data remain, even after a purge.
if [ -d /run/systemd/system ]; then
  systemctl show --property=ExecStart pgctl-agent.service | grep -q path=/usr/bin/pgctl-agent || exit 0
  override=/run/systemd/system/pgctl-agent.service.d
  mkdir -p $override
  printf '[Service]\nKillSignal=SIGUSR2\n' >$override/remove.conf
  systemctl daemon-reload
  systemctl stop pgctl-agent.service || true
  rm $override/remove.conf
  rmdir --ignore-fail-on-non-empty $override
fi
systemctl disable --quiet pgctl-agent.service 2>/dev/null || true

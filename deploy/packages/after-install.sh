# Restarts a running agent, while PostgreSQL keeps running. A new installation stays stopped until "pgctl init" or
# "pgctl join". An agent that the package's removal has stopped starts again.
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  if systemctl show --property=ExecStart pgctl-agent.service | grep -q path=/usr/bin/pgctl-agent; then
    action=try-restart
    if [ -e /var/lib/pgctl/package-removed ] && systemctl is-enabled --quiet pgctl-agent.service; then action=restart; fi
    rm -f /var/lib/pgctl/package-removed
    systemctl $action pgctl-agent.service ||
      echo 'The agent did not start. See "sudo pgctl logs --agent".' >&2
  else
    echo 'WARNING: The service uses another installation of pgctl. Run "sudo make uninstall" in its source tree, then' >&2
    echo '"sudo systemctl daemon-reload; sudo systemctl reenable pgctl-agent; sudo systemctl restart pgctl-agent".' >&2
  fi
fi

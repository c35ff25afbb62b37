# Restarts a running agent. PostgreSQL keeps running. A new installation stays stopped until "pgctl init" or "pgctl join".
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  if systemctl show --property=ExecStart pgctl-agent.service | grep -q path=/usr/bin/pgctl-agent; then
    systemctl try-restart pgctl-agent.service ||
      echo 'The agent did not start. See "sudo pgctl logs --agent".' >&2
  else
    echo 'WARNING: The service uses another installation of pgctl. Run "sudo make uninstall" in its source tree, then' >&2
    echo '"sudo systemctl daemon-reload; sudo systemctl reenable pgctl-agent; sudo systemctl restart pgctl-agent".' >&2
  fi
fi

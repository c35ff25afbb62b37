# The unit stays enabled until a purge, so that a node returns after a reboot once the package is installed again.
if [ "$1" = purge ]; then
  link=/etc/systemd/system/multi-user.target.wants/pgctl-agent.service
  [ -e $link ] || rm -f $link
fi
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
fi

# The functions that the shell commands of a scenario can use. LAB is the lab's directory, REPO the repository, BIN the
# directory of the PostgreSQL binaries, and NEW_BIN and NEW_MAJOR belong to the newest version.
set -eo pipefail

fact() { local name=${1}_$2; echo "${!name}"; }
dir() { fact DIR "$1"; }
data() { echo "$(dir "$1")/data"; }
conf() { echo "$(dir "$1")/node.toml"; }
ip_of() { fact IP "$1"; }
port() { fact PORT "$1"; }
peer() { fact PEER "$1"; }
agent_pid() { fact AGENT "$1"; }
dsn() { echo "host=$(ip_of "$1") port=$(port "$1") user=postgres dbname=${DB:-postgres}"; }

# sql NODE STATEMENT...
sql() {
  local node=$1
  shift
  "$NEW_BIN/psql" -AtXq -v ON_ERROR_STOP=1 "$(dsn "$node")" "${@/#/--command=}"
}

# on NODE COMMAND...: runs a program on the node's machine, which has its own mounts and processes.
on() {
  local parent init
  parent=$(fact MACHINE "$1")
  init=$(cut -d' ' -f1 "/proc/$parent/task/$parent/children")
  PGCTL_NODE_CONFIG=$(conf "$1") nsenter --target "$init" --pid --mount --ipc --net -- "${@:2}"
}

# as_postgres NODE COMMAND...
as_postgres() { on "$1" setpriv --reuid "$SERVER_UID" --regid "$SERVER_GID" --init-groups -- "${@:2}"; }

# set_key NODE KEY VALUE: sets a dotted key of node.toml to a TOML value. Without a value, it removes the key.
set_key() { /usr/bin/python3 -B "$SCENARIOS/set_key.py" "$(conf "$1")" "${@:2}"; }

# Printed commands use these. NODE is the node that the problem concerns.
sudo() { if [ "$1" = -u ]; then runuser -u "$2" -- "${@:3}"; else "$@"; fi; }
systemctl() { [ "$*" = "reload pgctl-agent" ] && kill -HUP "$(agent_pid "$NODE")"; }

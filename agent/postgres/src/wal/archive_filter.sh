# Written by pgctl-agent. Exits with 0 if recovery may restore the WAL file $1. It runs in the data directory.
case $1 in
# The agent has renamed the file, because the server cannot follow that timeline, and may refuse to start with it.
*.history) [ ! -e "pg_wal/${1%.*}.unreachable" ]; exit ;;
*.*) exit 0 ;;
esac

# The server requests a segment of its target timeline only from the fork on. If that fails, it requests the same
# segment of an ancestor, and would replay it past the fork.
request=pgsql_tmp.pgctl-wal-request
previous=
[ ! -s $request ] || read -r previous <$request
echo "$1" 1<>$request || exit 1
if [ "${previous#????????}" = "${1#????????}" ]; then
  [ $((0x${previous%????????????????})) -le $((0x${1%????????????????})) ] || exit 1
fi


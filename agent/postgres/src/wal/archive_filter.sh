# Written by pgctl-agent. Exits with 0 if recovery may restore the WAL file $1. It runs in the data directory.
request=pgsql_tmp.pgctl-wal-request
case $1 in
# A server refuses to start for a timeline that it cannot follow, so the agent has renamed the file. Once it has
# requested a segment, it ignores such a timeline, and needs the file to find later ones.
*.history) [ -e $request ] || [ ! -e "pg_wal/${1%.*}.unreachable" ]; exit ;;
*.*) exit 0 ;;
esac

# The server requests a segment of its target timeline only from the fork on. If that fails, it requests the same
# segment of an ancestor, and would replay it past the fork.
previous=
[ ! -s $request ] || read -r previous <$request
echo "$1" 1<>$request || exit 1
if [ "${previous#????????}" = "${1#????????}" ]; then
  [ $((0x${previous%????????????????})) -le $((0x${1%????????????????})) ] || exit 1
fi


# Written by pgctl-agent. Exits with 0 if recovery may restore the WAL file $1. It runs in the data directory.
# The lines above set `timeline`, the latest one that the cluster has granted, and `segment_size`.
case $1 in *.*) exit 0 ;; esac
wanted=$((0x${1%????????????????}))

# The server follows the latest timeline whose history it has.
known=1
for file in pg_wal/????????.history; do
  [ -f "$file" ] || continue
  name=${file#pg_wal/}
  id=$((0x${name%.history}))
  [ $id -gt $known ] && known=$id history=$file
done
[ $wanted -ge $known ] && [ $wanted -ge $timeline ] && exit 0

# The segment's timeline has ended, and only the history of its successor says where.
[ $known -ge $timeline ] || exit 1
number=${1#????????}
end=$(((0x${number%????????} << 32) + (0x${number#????????} + 1) * segment_size))
status=1
while read -r ancestor fork reason || [ -n "$ancestor" ]; do
  case $ancestor in '' | *[!0-9]*) continue ;; esac
  [ $ancestor -eq $wanted ] && status=0
  # A later ancestor's switch point can precede that of an earlier one.
  [ $status -eq 0 ] && [ $end -gt $(((0x${fork%/*} << 32) + 0x${fork#*/})) ] && exit 1
done <"$history"
exit $status

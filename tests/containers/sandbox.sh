# Sourced by the container tests. Builds the image, and then runs the calling script again in its own namespaces and
# control groups. There it has no route to any other host, and all its processes and mounts end with it.
#
# Downloads and image layers are kept in the tools directory. The logs of the last run are kept in target/test-logs.
set -euo pipefail
cd "$(dirname "$0")/../.."
MACHINE_LOCK=$(scripts/machine lock $$ "$0") || exit
export MACHINE_LOCK

fail() {
  echo "FAILED: $*" >&2
  exit 1
}

tools=$(scripts/tools-dir)/containers
logs=$PWD/target/test-logs/$(basename "$0")

# install_programs SPEC...: installs conda-forge packages, and adds them to the search path.
install_programs() {
  for spec; do
    scripts/conda-env "$spec" "$tools/${spec%%=*}"
    PATH=$PATH:$tools/${spec%%=*}/bin
  done
}

# configure_podman STORAGE_DIR: keeps Podman away from the machine's configuration and containers.
configure_podman() {
  export CONTAINERS_CONF=$work/containers.conf CONTAINERS_STORAGE_CONF=$work/storage.conf
  cat >"$CONTAINERS_CONF" <<EOF
[containers]
default_ulimits = []
log_driver = "k8s-file"
[network]
network_backend = "netavark"
network_config_dir = "$work/networks"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
EOF
  printf '[storage]\ndriver = "overlay"\ngraphroot = "%s"\nrunroot = "/run/containers"\n' "$1" >"$CONTAINERS_STORAGE_CONF"
}

# Prints the mount point, type and options of each control group hierarchy.
hierarchies() {
  findmnt --raw --noheadings --types cgroup,cgroup2 --output TARGET,FSTYPE,FS-OPTIONS
}

# Creates a control group in each hierarchy, and lists them in $groups.
create_groups() {
  local target type options parent
  while read -r target type options; do
    # In version 2, a group that has processes cannot pass controllers on, so the new group is a child of the root.
    parent=
    [ "$type" = cgroup2 ] || parent=$(awk -F: -v name="${target##*/}" '$2 ~ "(^|[,=])" name "(,|$)" { print $3 }' /proc/self/cgroup)
    mkdir "$target$parent/pgctl-test-$$"
    groups+=("$target$parent/pgctl-test-$$")
    if [[ $options == *cpuset* ]]; then
      for file in cpuset.cpus cpuset.mems; do cat "$target$parent/$file" >"${groups[-1]}/$file"; done
    fi
    # With the default weight, all processes of the test together would get as much CPU time as one other process.
    [ ! -e "${groups[-1]}/cpu.shares" ] || echo 4096 >"${groups[-1]}/cpu.shares"
  done < <(hierarchies)
}

clean_up() {
  [ -z "${child:-}" ] || { kill -KILL "$child" && wait "$child"; } 2>/dev/null || true
  for group in "${groups[@]}"; do
    # The kernel needs a moment to remove the processes of a namespace.
    for _ in {1..100}; do
      find "$group" -depth -type d -delete 2>/dev/null && break
      sleep 0.1
    done
  done
  rm -rf "$work"
}

# run_stage NAME UNSHARE_OPTION...: runs the calling script in new namespaces.
run_stage() {
  (
    for group in "${groups[@]}"; do echo "$BASHPID" >"$group/cgroup.procs"; done
    PGCTL_TEST_STAGE=$1 exec unshare --mount --pid --ipc --uts --cgroup --fork --kill-child --mount-proc "${@:2}" \
      catatonit -- "tests/containers/$(basename "$0")" "$built"
  ) &
  child=$!
  wait "$child"
  child=
}

# Makes the new control groups the roots of their hierarchies, and hides the machine's runtime state.
isolate_mounts() {
  local listed target type options
  listed=$(hierarchies)
  umount --recursive /sys/fs/cgroup
  mount -t sysfs sysfs /sys 2>/dev/null || [ "$PGCTL_TEST_STAGE" = build ]
  [[ $listed == "/sys/fs/cgroup cgroup2"* ]] || mount -t tmpfs tmpfs /sys/fs/cgroup
  while read -r target type options; do
    mkdir -p "$target"
    mount -t "$type" -o "$options" "$type" "$target"
  done <<<"$listed"
  mount -t tmpfs tmpfs /dev/shm
  # /etc/resolv.conf can be a link into /run.
  cat /etc/resolv.conf >"$work/resolv.conf"
  local resolver
  resolver=$(realpath /etc/resolv.conf)
  mount -t tmpfs tmpfs /run
  [ -e "$resolver" ] || install -D -m 644 "$work/resolv.conf" "$resolver"
}

# enter_sandbox BINARY_DIR: returns only inside the sandbox, where $work/image.tar holds the image $image.
enter_sandbox() {
  [ $# -eq 1 ] || fail "usage: $0 BINARY_DIR"
  [ "$(id -u)" -eq 0 ] || fail "this test needs root"
  built=$(realpath "$1") image=localhost/pgctl:test
  case ${PGCTL_TEST_STAGE:-} in
    '')
      rm -rf "$logs"
      mkdir -p "$logs"
      work=$(mktemp -d /var/tmp/pgctl-test.XXXXXX) groups=()
      export work
      trap clean_up EXIT
      create_groups
      echo "Building the image; logs are in $logs"
      run_stage build
      run_stage test --net
      echo "All checks passed"
      exit
      ;;
    build)
      isolate_mounts
      configure_podman "$tools/storage"
      # Podman also writes caches to /var/lib/containers, so changes to /var/lib are discarded.
      mkdir "$work/upper" "$work/overlay"
      mount -t overlay -o "lowerdir=/var/lib,upperdir=$work/upper,workdir=$work/overlay" overlay /var/lib
      {
        BOOTSTRAP=1 ENGINE=podman IMAGE=$image make --no-print-directory image "BUILT=$built" &&
          podman save --output "$work/image.tar" $image && podman image prune --force
      } >"$logs/build.log" 2>&1 || fail "could not build the image: $(tail "$logs/build.log")"
      exit
      ;;
    test)
      isolate_mounts
      mkdir "$work/lib" "$logs/var-log"
      mount --bind "$work/lib" /var/lib
      mount --bind "$logs/var-log" /var/log
      : >"$work/resolv.conf"
      mount --bind "$work/resolv.conf" /etc/resolv.conf
      ip link set lo up
      unset "${!PG@}" http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
      export HOME=$work
      ;;
  esac
}

"""Keeps runners from sharing the machine, and measures how busy it was.

    scripts/machine lock PID NAME...    waits for the lock, holds it until PID exits, and prints MACHINE_LOCK's value
    scripts/machine pressure [READING]  prints a reading, or the CPU pressure since that reading; null if unknown

A runner exports MACHINE_LOCK, so that the runners that it starts do not wait for it.
"""

import bisect
import fcntl
import json
import os
import re
import secrets
import select
import subprocess
import sys
import threading
import time
from pathlib import Path

# Only the tests of this file set the variable.
LOCK_FILE = os.environ.get("MACHINE_LOCK_FILE", "/run/lock/pgctl-runners")
PRESSURE_FILE = Path("/proc/pressure/cpu")


def open_lock_file():
    """Opens a file that every account can write. In a sticky directory, O_CREAT would fail on another account's."""
    umask = os.umask(0)
    try:
        return os.open(LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
    except FileExistsError:
        return os.open(LOCK_FILE, os.O_RDWR | os.O_NOFOLLOW)
    finally:
        os.umask(umask)


def lock_for(pid, name):
    """Takes the lock for process `pid`, unless an enclosing runner has it. Returns the holder's token.

    A forked process keeps the lock. The runner never has the descriptor, so no server that it leaves can inherit it.
    """
    runner, file = os.pidfd_open(pid), open_lock_file()
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        token, _, holder = os.pread(file, 4096, 0).decode(errors="replace").partition(" ")
        if token and token == os.environ.get("MACHINE_LOCK"):
            return token
        print(f"Waiting for {holder.strip() or 'another runner'}, which holds {LOCK_FILE}", file=sys.stderr, flush=True)
        fcntl.flock(file, fcntl.LOCK_EX)
    token = secrets.token_hex(8)
    os.ftruncate(file, 0)
    os.write(file, os.fsencode(f'{token} "{name}" (process {pid} of user {os.getuid()} in {os.getcwd()})\n'))
    if os.fork() == 0:
        # In its own session, it keeps the lock while the runner cleans up after Ctrl-C.
        os.setsid()
        os.chdir("/")
        for descriptor in set(range(max(runner, file, 255) + 1)) - {runner, file}:
            os.closerange(descriptor, descriptor + 1)
        select.select([runner], [], [])
        os._exit(0)
    return token


def lock(name):
    """Waits for the lock, and holds it until this process exits."""
    command = [sys.executable, "-B", __file__, "lock", str(os.getpid()), name]
    os.environ["MACHINE_LOCK"] = subprocess.check_output(command, text=True).strip()


def reading():
    """Returns the time, and for how long some task has waited for a CPU so far, in seconds. None if that is unknown."""
    try:
        total = re.search(r"^some .*total=(\d+)$", PRESSURE_FILE.read_text(), re.MULTILINE)
    except OSError:
        return None
    return (time.monotonic(), int(total[1]) / 1e6) if total else None


def pressure_since(start):
    """Returns the percentage of the time since a reading in which some task waited for a CPU, or None if unknown."""
    end = reading()
    if not start or not end or end[0] <= start[0]:
        return None
    return round(100 * (end[1] - start[1]) / (end[0] - start[0]), 1)


class PressureLog:
    """Takes a reading every second, because a test's start is known only when it has ended."""

    def __init__(self):
        self.readings = []
        self.sample()
        threading.Thread(target=self.keep_sampling, daemon=True).start()

    def sample(self):
        self.readings.extend(filter(None, [reading()]))

    def keep_sampling(self):
        while True:
            time.sleep(1)
            self.sample()

    def during_last(self, seconds):
        count = bisect.bisect(self.readings, (time.monotonic() - seconds,))
        return pressure_since(self.readings[count - 1]) if count else None


def main(arguments):
    match arguments:
        case ["lock", pid, *name] if name:
            print(lock_for(int(pid), " ".join(name)))
        case ["pressure"]:
            print(json.dumps(reading()))
        case ["pressure", start]:
            print(json.dumps(pressure_since(json.loads(start))))
        case _:
            print(__doc__, file=sys.stderr)
            sys.exit(64)


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except (OSError, ValueError) as error:
        sys.exit(f"machine: {error}")
    except KeyboardInterrupt:
        sys.exit(130)

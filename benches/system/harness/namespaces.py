"""Runs a script in its own network, mount and PID namespaces."""
import os, subprocess, sys, tempfile

from .processes import clean_environment

SKIPPED = 77
# The process that `unshare` starts is process 1 of its namespace. When it exits, the kernel kills all the others, and
# removes the mounts.
UNSHARE = ["unshare", *(["--map-root-user"] if os.geteuid() else []), "--net", "--mount-proc", "--pid", "--kill-child"]


def rerun_in_namespaces(*arguments):
    """Runs this script again in new namespaces, with more arguments. Returns its exit code, or `SKIPPED`."""
    mount = ["mount", "-t", "tmpfs", "probe", tempfile.gettempdir()]
    probe = subprocess.run([*UNSHARE, *mount], capture_output=True, text=True)
    if probe.returncode:
        print(f"SKIPPED, because this user may not mount file systems: {probe.stderr.strip()}")
        return SKIPPED
    return subprocess.run([*UNSHARE, sys.executable, *sys.argv, *arguments], env=clean_environment()).returncode

"""What the system tests share."""
import os, subprocess, sys, tempfile, time

TIMEOUT_S = 120
SKIPPED = 77
# The process that `unshare` starts is process 1 of its namespace. When it exits, the kernel kills all the others, and
# removes the mounts.
UNSHARE = ["unshare", *(["--map-root-user"] if os.geteuid() else []), "--net", "--mount-proc", "--pid", "--kill-child"]


class Failure(Exception):
    """sequor has violated a requirement of the test."""


def require(condition, violation):
    if not condition:
        raise Failure(violation)


def exit_if_static(program):
    """Exits if a program ignores LD_PRELOAD, so that a test would silently omit some faults."""
    if "libc.so" not in subprocess.run(["ldd", program], capture_output=True, text=True).stdout:
        sys.exit(f"{program} is not a dynamically linked program, which this test needs: use the one of `just build`")


def wait_for(what, condition, interval_s=0.05):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        require(time.monotonic() < deadline, f"timed out after {TIMEOUT_S} s while waiting for {what}")
        time.sleep(interval_s)
    return result


def rerun_in_namespaces(*arguments):
    """Runs this script again in new namespaces, with more arguments. Returns its exit code, or `SKIPPED`."""
    mount = ["mount", "-t", "tmpfs", "probe", tempfile.gettempdir()]
    probe = subprocess.run([*UNSHARE, *mount], capture_output=True, text=True)
    if probe.returncode:
        print(f"SKIPPED, because this user may not mount file systems: {probe.stderr.strip()}")
        return SKIPPED
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SEQUOR_")}
    return subprocess.run([*UNSHARE, sys.executable, *sys.argv, *arguments], env=environment).returncode

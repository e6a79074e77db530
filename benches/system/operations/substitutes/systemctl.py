#!/usr/bin/env python3
"""systemctl VERB [--now] [--no-block] sequor@N: runs the shipped unit, without its sandbox and without restarts."""
import contextlib, fcntl, os, pwd, select, signal, socket, string, subprocess, sys
from pathlib import Path

VERB, UNIT = sys.argv[1], sys.argv[-1]
UNIT_LINES = Path("/etc/sequor@.service").read_text().replace("%i", UNIT.partition("@")[2]).splitlines()
# The supervisor holds a lock on this file while the service runs.
PID_FILE = Path.home() / f"{UNIT}.pid"


def settings(key):
    return [line.partition("=")[2] for line in UNIT_LINES if line.startswith(f"{key}=")]


def run_hooks(key):
    for command in settings(key):
        subprocess.run(command.lstrip("-+").split(), check=not command.startswith("-"))


def spawn():
    user = pwd.getpwnam(*settings("User"))
    state = Path("/var/lib", *settings("StateDirectory"))
    state.mkdir(exist_ok=True)
    os.chown(state, user.pw_uid, user.pw_gid)
    run_hooks("ExecStartPre")
    variables = dict(item.split("=") for line in settings("Environment") for item in line.split())
    variables |= dict(line.split("=") for line in Path(settings("EnvironmentFile")[0].lstrip("-")).read_text().split())
    variables |= {"NOTIFY_SOCKET": f"@{UNIT}", "SEQUOR_LOG_FORMAT": "text"}
    identity = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []} if user.pw_uid else {}
    command = string.Template(*settings("ExecStart")).substitute(variables)
    command = command.replace("/usr/bin", str(Path.home() / "bin")).split()
    return subprocess.Popen(command, env=variables, cwd="/", umask=int(*settings("UMask"), 8), **identity)


def supervise(progress):
    """Writes one byte to `progress` when the service is spawned, and another when it is ready."""
    journal = os.open(Path.home() / "journal", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    for descriptor in 0, 1, 2:
        os.dup2(journal, descriptor)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifications:
        notifications.bind(f"\0{UNIT}")
        service = spawn()
        PID_FILE.write_text(str(service.pid))
        os.write(progress, b".")
        while service.poll() is None:
            if select.select([notifications], [], [], 0.05)[0] and b"READY=1" in notifications.recv(4096):
                run_hooks("ExecStartPost")
                os.write(progress, b".")
    PID_FILE.write_text("")


def start():
    reader, writer = os.pipe()
    if os.fork() == 0:
        supervise(writer)
        return True
    os.close(writer)
    return bool(os.read(reader, 1) and ("--no-block" in sys.argv or os.read(reader, 1)))


if "*" in UNIT:
    sys.exit(any(subprocess.call([*sys.argv[:-1], file.stem]) for file in Path.home().glob(PID_FILE.name)))

with open(PID_FILE, "a") as lock:
    pid = PID_FILE.read_text()
    if VERB in ("enable", "disable") and "--now" not in sys.argv or VERB in ("enable", "start") and pid:
        sys.exit(0)
    if pid:
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGKILL if VERB == "kill" else signal.SIGTERM)
    fcntl.flock(lock, fcntl.LOCK_EX)
    if VERB not in ("disable", "stop", "kill") and not (VERB in ("enable", "start", "restart") and start()):
        sys.exit(f"{UNIT} is not running")

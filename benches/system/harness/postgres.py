"""A PostgreSQL server from Debian's packages."""
import glob, os, shutil

from .ports import free_ports
from .waiting import wait_for

# The options of a process that refuses to run as root.
UNPRIVILEGED = {"user": "nobody", "group": "nogroup", "extra_groups": []} if os.geteuid() == 0 else {}


def unprivileged_directory(processes, name):
    processes.directory.chmod(0o755)
    directory = processes.directory / name
    directory.mkdir()
    shutil.chown(directory, UNPRIVILEGED.get("user", os.geteuid()))
    return directory


def start_postgres(processes, *settings):
    """Starts the process `postgres`, points `psql` in the environment of `processes` to it, and returns its port."""
    [port] = free_ports(1)
    path = ":".join([processes.environment["PATH"], *sorted(glob.glob("/usr/lib/postgresql/*/bin"), reverse=True)])
    processes.environment |= {"PATH": path, "PGHOST": "127.0.0.1", "PGPORT": str(port), "PGUSER": "postgres"}
    data = unprivileged_directory(processes, "postgres")
    processes.run(["initdb", "-U", "postgres", "-E", "UTF8", "--no-locale", "--no-sync", data], **UNPRIVILEGED)
    # Without fsync, a process crash loses no data. Only a machine crash would.
    flags = [f"--{setting}" for setting in ["fsync=off", "unix_socket_directories=", *settings]]
    processes.start("postgres", ["postgres", "-D", data, *flags], **UNPRIVILEGED)
    wait_for("PostgreSQL", lambda: processes.run(["psql", "-Xc", "SELECT 1"], check=False), 0.2)
    return port

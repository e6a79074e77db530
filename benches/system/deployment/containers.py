"""Runs containers as processes, for the substitutes of the kubelet and of Docker.

A container has a read-only root with only its image's programs, the host's libraries and its mounts. All state is in
files, because each `docker` and `kubectl` command is a new process.
"""
import contextlib, os, select, shlex, shutil, signal, subprocess
from pathlib import Path

STATE = Path("/run/containers")
# The /etc/hosts of all containers. It takes the place of DNS.
HOSTS = STATE / "hosts"
# For each container, a file with the private keys that it can see.
VISIBLE_KEYS = STATE / "keys"


def shell(script):
    subprocess.run(["sh", "-ec", script], check=True)


def set_up(sequor):
    """Creates the bridge, and the images `sequor` and `busybox`."""
    shell(f"""mkdir -p {STATE}/images/sequor {STATE}/images/busybox {STATE}/root {VISIBLE_KEYS} /run/netns
        cp {shlex.quote(str(sequor))} {STATE}/images/sequor/sequor
        cp /bin/busybox {STATE}/images/busybox
        {STATE}/images/busybox/busybox --install {STATE}/images/busybox
        touch {HOSTS}
        ip link set lo up
        ip link add lan address 02:00:00:00:00:01 up type bridge
        ip address add 10.0.0.254/24 dev lan""")


def create_network():
    """Creates a network namespace with a new IP address, which is also its name."""
    number = len(os.listdir("/run/netns")) + 1
    address = f"10.0.0.{number}"
    shell(f"""ip netns add {address}
        ip link add veth{number} up master lan type veth peer name eth0 netns {address}
        ip netns exec {address} sh -ec 'ip link set lo up; ip link set eth0 up'
        ip -n {address} address add {address}/24 dev eth0""")
    return address


def publish_names(names):
    """Takes pairs of an address and a host name. The file is mounted, so one write replaces it in place."""
    with HOSTS.open("r+") as file:
        file.write("".join(f"{address} {name}\n" for address, name in names).ljust(4096, "\n"))


def start(name, network, image, command, environment, mounts, user):
    """Starts a container. `mounts` has a source, a target and whether it is read-only, and `user` is UID:GID."""
    files = [file for source, _, _ in mounts for file in (Path(source), *Path(source).rglob("*.key"))]
    (VISIBLE_KEYS / name).write_text(" ".join(sorted(file.name for file in files if file.suffix == ".key")))

    programs = STATE / "images" / image.split("/")[-1].split(":")[0]
    system = [(path, path, True) for path in ("/lib", "/lib64", "/dev", "/proc") if os.path.exists(path)]
    root = STATE / "root"
    script = [["mount", "-t", "tmpfs", "root", root]]
    for source, target, is_read_only in [*system, (programs, "/bin", True), (HOSTS, "/etc/hosts", True), *mounts]:
        target = f"{root}{target}"
        script.append(["mkdir", "-p", target] if os.path.isdir(source) else ["install", "-D", "/dev/null", target])
        script.append(["mount", "--bind", "-r" if is_read_only else "-w", source, target])
    script.append(["mount", "-o", "remount,ro", root])
    variables = [f"{key}={value}" for key, value in environment.items()]
    script.append(["exec", "env", "-i", "PATH=/bin", *variables, shutil.which("chroot"), f"--userspec={user}", root,
                   *command])
    text = "\n".join(shlex.join(map(str, line)) for line in script)
    return spawn(name, ["nsenter", f"--net=/run/netns/{network}", "unshare", "--mount", "sh", "-ec", text])


def spawn(name, command):
    with open(STATE / f"{name}.log", "a") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    (STATE / f"{name}.pid").write_text(str(process.pid))
    return process


def stop(name, stop_signal=signal.SIGTERM):
    """Stops the processes of a container, if it has any. A container that ignores the signal is an error."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        pid_file = STATE / f"{name}.pid"
        pid = int(pid_file.read_text())
        pid_file.unlink()
        with open(os.pidfd_open(pid)) as process:
            os.killpg(pid, stop_signal)
            if not select.select([process], [], [], 30)[0]:
                raise TimeoutError(f"{name} has not stopped")

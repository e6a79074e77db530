"""A workstation and the machines db1 to db4, as docs/install.md sets them up. All files are in memory.

The workstation is this process. Each machine has a network namespace, and its own /etc/sequor and /var/lib. Its home
directory is /run/machines/NAME, with `bin/sequor` and the `journal` of its services.
"""
import json, os, shutil, subprocess, sys, time
from pathlib import Path

from harness import REPOSITORY, TIMEOUT_S, Failure, require, wait_for
from harness.namespaces import rerun_in_namespaces

HERE = Path(__file__).resolve().parent
MACHINES = range(1, 5)
BROKERS = range(1, 4)


def try_shell(script):
    return subprocess.run(["bash", "-euo", "pipefail", "-c", script], stdin=subprocess.DEVNULL, capture_output=True,
                          text=True, timeout=TIMEOUT_S)


def shell(script):
    """Runs a script on the workstation, and returns its output."""
    done = try_shell(script)
    require(done.returncode == 0, f"exit code {done.returncode} of\n{script}\n{done.stdout[-2000:]}{done.stderr}")
    return done.stdout.strip()


def require_output(script, expected):
    found = shell(script)
    require(found == str(expected), f"`{script}` printed {found[:200]!r} instead of {str(expected)[:200]!r}")


def require_error(script, expected):
    done = try_shell(script)
    require(done.returncode and expected in done.stderr, f"`{script}` did not fail with {expected!r}: {done.stderr}")


def add_build(name, program, injected_bug=None):
    """Makes a `sequor` program available to all users as the command `name`."""
    shell(f"touch /run/{name}.exe && mount --bind '{program}' /run/{name}.exe")
    command = Path("/run/bin", name)
    variable = f"SEQUOR_BUG={injected_bug} " if injected_bug else ""
    command.write_text(f'#!/bin/sh\n{variable}exec /run/{name}.exe "$@"\n')
    command.chmod(0o755)


def install(machine, build):
    shell(f"ln -sf /run/bin/{build} /run/machines/db{machine}/bin/sequor")


def journal(machine):
    path = Path(f"/run/machines/db{machine}/journal")
    return path.read_text() if path.exists() else ""


def brokers():
    """Returns the rows of `sequor status`, by broker id."""
    return {row["id"]: row for row in json.loads(try_shell("sequor status -o json").stdout)["brokers"]}


def wait_until_healthy():
    wait_for("`sequor check` to print OK", lambda: try_shell("sequor check").returncode == 0, 0.2)


def start_cluster():
    shell("""sequor certs init prod --listen db1:7400,db2:7400,db3:7400
        touch broker.env
        for n in 1 2 3; do
            scp -r broker.env prod/broker-$n* prod/ca-*.pem root@db$n:/etc/sequor
            ssh root@db$n systemctl enable --now --no-block sequor@$n
        done""")
    os.environ["SEQUOR_CONTEXT"] = "prod/context.toml"
    wait_until_healthy()


def _create_workstation():
    # A user namespace has only one user.
    user_id = 0 if Path("/proc/self/uid_map").read_text().split()[2] == "1" else 64123
    os.umask(0o022)
    shell(f"""mount -t tmpfs -o mode=755 run /run
        cp -a /etc /run/etc 2> /dev/null || true
        mount --bind /run/etc /etc
        mkdir -p /etc/sequor /run/workstation /run/bin
        sed -i '1a sequor:x:{user_id}:{user_id}::/var/lib/sequor:/bin/false' /etc/passwd
        sed -i '1a sequor:x:{user_id}:' /etc/group
        ip link set lo up
        ip link add lan up type bridge
        ip address add 10.0.0.100/24 dev lan""")
    Path("/etc/hosts").unlink(missing_ok=True)
    Path("/etc/hosts").write_text("".join(f"10.0.0.{n} db{n} db{n}.example.org\n" for n in MACHINES))
    shutil.copy(REPOSITORY / "tools/package/systemd/sequor@.service", "/etc")
    for script in HERE.glob("substitutes/*"):
        shutil.copy(script, f"/run/bin/{script.stem}")
    os.symlink(sys.executable, "/run/bin/python3")
    os.chdir("/run/workstation")


def _create_machine(n):
    command = ["unshare", "--net", "--mount", "sh", "-c", "echo; exec sleep inf"]
    holder = subprocess.Popen(command, stdout=subprocess.PIPE)
    holder.stdout.readline()
    shell(f"""mkdir -p /run/machines/db{n}/bin
        echo {holder.pid} > /run/machines/db{n}/pid
        ip link add db{n} up master lan type veth peer name eth0 netns {holder.pid}
        ssh root@db{n} 'set -e; ip link set lo up; ip link set eth0 up; ip address add 10.0.0.{n}/24 dev eth0
            mount -t tmpfs -o mode=755 etc /etc/sequor; mount -t tmpfs -o mode=755 var /var
            mkdir /var/lib /var/backups'""")
    install(n, "sequor")


def run_scenarios(scenarios, only, add_builds):
    """Runs each function, or `only` the named one, on a new cluster of the build `sequor`. Returns the exit code."""
    if os.getpid() != 1 or not only:
        os.environ["PATH"] = f"/run/bin:{os.environ['PATH']}:/usr/bin:/usr/sbin:/sbin"
        return max(rerun_in_namespaces("--only", name) for name in ([only] if only else scenarios))

    started = time.monotonic()
    try:
        _create_workstation()
        add_builds()
        for machine in MACHINES:
            _create_machine(machine)
        start_cluster()
        scenarios[only]()
    except (Failure, subprocess.TimeoutExpired) as error:
        print(f"{only}: FAILED: {error}\n{try_shell('sequor check').stdout}")
        for machine in MACHINES:
            print(f"the journal of db{machine} ends:", *journal(machine).splitlines()[-4:], sep="\n  ")
        return 1
    print(f"{only}: passed in {time.monotonic() - started:.0f} s")
    return 0

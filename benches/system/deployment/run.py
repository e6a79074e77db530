#!/usr/bin/env python3
"""Tests the Helm chart or the Compose file without a container engine: the rendered containers run as processes.

    benches/system/deployment/run.py chart|compose PROGRAMS

PROGRAMS is the directory with `sequor`. Requires root, 4 GiB of memory, iproute2, socat, kcat, etcd and busybox.
micromamba installs Helm, Kubernetes and Docker Compose into target/deployment.
Exit code: 0 if the test passed, 1 if it failed, and 77 if it was skipped.
"""
import os, shutil, subprocess, sys, time
from pathlib import Path

import containers, control_plane
from harness import REPOSITORY, argument_parser, require
from harness.namespaces import SKIPPED, rerun_in_namespaces
from kubelet import Kubelet

HERE = Path(__file__).resolve().parent
TOOLS = REPOSITORY / "target/deployment"
PACKAGES = "docker-compose=5.5.1", "kubernetes-client=1.34.3", "kubernetes-helm=4.2.0", "kubernetes-server=1.34.3"
TRIAL_TIMEOUT_S = 900


def create_workstation(sequor):
    os.umask(0o022)
    # The brokers plan with the size of their volume. Only the files take memory.
    containers.shell("mount -t tmpfs -o mode=755,size=100G run /run; mkdir /run/bin /run/workstation")
    containers.set_up(sequor)
    for script in HERE.glob("substitutes/*.*"):
        shutil.copy(script, f"/run/bin/{script.stem}")
    os.symlink(sequor, "/run/bin/sequor")
    os.symlink(sys.executable, "/run/bin/python3")
    os.chdir("/run/workstation")
    os.environ.update(PATH=f"/run/bin:{TOOLS}/bin:{os.environ['PATH']}", PYTHONPATH=str(HERE), HOME=os.getcwd(),
                      TMPDIR=os.getcwd(), no_proxy="*", NO_PROXY="*")


def chart():
    control_plane.start()
    kubelet = Kubelet()
    trial = subprocess.Popen(["timeout", str(TRIAL_TIMEOUT_S), HERE / "chart.sh"], stdin=subprocess.DEVNULL)
    while trial.poll() is None:
        kubelet.sync()
        time.sleep(0.5)
    require(trial.returncode == 0, "chart.sh has failed")
    require_keys({f"sequor-{n}.broker": f"sequor-{n}.key" for n in (1, 2, 3)})
    require_keys({"sequor-gateway-1.gateway": "gateway.key tls.key", "sequor-backup-1.backup": "backup.key"})


def compose():
    subprocess.run([REPOSITORY / "tools/package/try-compose.sh"], check=True, timeout=TRIAL_TIMEOUT_S)
    require_keys({f"broker-{n}": f"broker-{n}.key" for n in (1, 2, 3)})
    require_keys({"gateway": "gateway.key tls.key", "backup": "backup.key"})


def require_keys(keys_by_container):
    for name, expected in keys_by_container.items():
        found = (containers.VISIBLE_KEYS / name).read_text()
        require(found == expected, f"{name} has the keys {found!r} instead of {expected!r}")


def main():
    trials = {"chart": chart, "compose": compose}
    parser = argument_parser(__doc__)
    parser.add_argument("trial", choices=trials)
    parser.add_argument("programs", metavar="PROGRAMS", type=lambda path: Path(path).resolve())
    arguments = parser.parse_args()
    if os.geteuid():
        print("SKIPPED, because only root can run the containers as their users")
        return SKIPPED
    if os.getpid() != 1:
        if not all(any(TOOLS.glob(f"conda-meta/{package.replace('=', '-')}-*")) for package in PACKAGES):
            subprocess.run(["micromamba", "create", "-qy", "-p", TOOLS, "-c", "conda-forge", *PACKAGES], check=True)
        return rerun_in_namespaces()

    create_workstation(arguments.programs / "sequor")
    try:
        trials[arguments.trial]()
    except Exception:
        containers.shell(f"tail -n 4 {containers.STATE}/*.log")
        raise
    return 0


if __name__ == "__main__":
    sys.exit(main())

#!/usr/bin/env python3
"""Ages a cluster with retention under faults, and checks that it loses nothing and that its resources stay level.

    benches/system/aging/run.py [--windows 100] PROGRAMS

PROGRAMS is the directory with `sequor` (feature `gateway`). In one retention window, clients append `keep_bytes`,
which is 256 MiB. docs/testing.md describes the workload, the faults and the checks.

Requires kcat, gnuplot, iproute2, 3 GiB of memory for the file systems, and root or user namespaces to mount them.
Exit code: 0 if the test passed, 1 if it failed, and 77 if it was skipped because it may not mount.
"""
import argparse, os, re, shutil, signal, subprocess, sys, tempfile, time, traceback
from pathlib import Path

from cluster import LOGS, MIB, Cluster, in_background, outcomes
from harness import TIMEOUT_S, Failure, argument_parser, require
from harness.namespaces import rerun_in_namespaces
from faults import CYCLE_WINDOWS, Faults
from levels import COMPARISON_WINDOWS_MIN, Levels
from transactions import Transactions
from workload import Workload

# Each broker logs at startup that "the log can grow until its disk is full".
FULL_DISK = re.compile("(?<!until )its disk is full|the log cannot grow|No space left")


def parse_arguments():
    parser = argument_parser(__doc__)
    parser.add_argument("programs", metavar="PROGRAMS", type=lambda path: Path(path).resolve())
    parser.add_argument("--windows", metavar="N", type=int, default=100,
                        help=f"default: 100. Growth is checked only with {COMPARISON_WINDOWS_MIN} or more")
    parser.add_argument("--rate", metavar="N", type=int, default=32, help="the most MiB per second; default: 32")
    parser.add_argument("--out", metavar="DIR", type=Path, default=Path(__file__).resolve().parents[2] / "out/aging",
                        help="where to write levels.png and the logs; default: benches/out/aging")
    # Set for the process that runs inside the namespaces.
    parser.add_argument("--scratch", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.windows < CYCLE_WINDOWS or arguments.rate < 1:
        parser.error(f"--windows must be at least {CYCLE_WINDOWS}, so that each fault occurs, and --rate at least 1")
    for program in arguments.programs / "sequor", "kcat", "gnuplot", "ip":
        if not shutil.which(program):
            parser.error(f"{program} is missing: build or install it")
    return arguments


def age(windows, workload, transactions, faults, levels):
    faults.run(windows)
    workload.finish()
    transactions.finish()
    faults.wait_for_comparison()
    # Clients retry a write that is rejected for space, so only the logs show it.
    for log in LOGS.glob("*.log"):
        require(not FULL_DISK.search(log.read_text()), f"{log.name} reports a full disk")
    levels.check(int(workload.windows))
    outcomes.put(None)


def run_in_namespaces(arguments):
    os.environ["PATH"] = f"{arguments.programs}:{os.environ['PATH']}"
    os.environ["SEQUOR_LOG_FORMAT"] = "text"
    os.environ["SEQUOR_REQUEST_TIMEOUT"] = str(TIMEOUT_S)
    out = arguments.out.resolve()
    (out / "aging-logs").mkdir(parents=True, exist_ok=True)
    for old_log in out.glob("aging-logs/*.log"):
        old_log.unlink()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.chdir(arguments.scratch)
    LOGS.symlink_to(out / "aging-logs")

    started = time.monotonic()
    cluster = Cluster()
    workload = Workload(arguments.rate * MIB)
    transactions = Transactions(workload)
    faults = Faults(cluster, workload)
    levels = Levels(cluster, workload, transactions, faults)
    in_background(age, arguments.windows, workload, transactions, faults, levels)
    error = outcomes.get()
    if error and not isinstance(error, Failure):
        traceback.print_exception(error)
    progress = f"after {workload.windows:.1f} windows and {time.monotonic() - started:.0f} s"
    print(f"\nFAILED {progress}: {error}" if error else f"\npassed {progress}", flush=True)
    levels.plot(out / "levels.png")
    print(f"the plot and the logs are in {out}", flush=True)
    # A normal exit would close the pipes on which other threads are blocked.
    os._exit(1 if error else 0)


def main():
    os.environ["PATH"] += ":/usr/bin:/usr/sbin:/sbin"
    arguments = parse_arguments()
    if arguments.scratch:
        return run_in_namespaces(arguments)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="aging-") as scratch:
        return rerun_in_namespaces("--scratch", scratch)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)

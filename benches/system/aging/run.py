#!/usr/bin/env python3
"""Ages a cluster with retention under faults, and checks that it loses nothing and that its resources stay level.

    benches/system/aging/run.py [--windows 100] PROGRAMS

PROGRAMS is the directory with `sequor` (feature `gateway`). In one window, clients append 256 MiB.
docs/testing.md describes the workload, the faults and the checks.

Requires kcat, gnuplot, iproute2, nftables, 3 GiB of memory for the file systems, and root or user namespaces.
Exit code: 0 if the test passed, 1 if it failed, and 77 if it was skipped because it may not mount.
"""
import argparse, os, shutil, signal, sys, tempfile, time, traceback
from pathlib import Path

from cluster import MIB, WINDOW_BYTES, Cluster, in_background, outcomes, prepare_namespaces, require_no_full_disk
from harness import Failure, argument_parser, require
from harness.namespaces import rerun_in_namespaces
from faults import CYCLE_WINDOWS, Faults
from levels import COMPARISON_WINDOWS_MIN, Levels
from reclaiming import BACKPRESSURE, ReclaimMeter
from transactions import Transactions
from workload import Workload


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
    for program in arguments.programs / "sequor", "kcat", "gnuplot", "ip", "nft":
        if not shutil.which(program):
            parser.error(f"{program} is missing: build or install it")
    return arguments


def age(windows, workload, transactions, faults, levels):
    meter = ReclaimMeter(faults.cluster.machines[0])
    faults.run(windows)
    workload.finish()
    transactions.finish()
    faults.wait_for_comparison()
    require_no_full_disk()
    require(meter.pressure_peak < BACKPRESSURE, "broker 1 had no space for appends")
    meter.check_ratio(1, workload.lasting_bytes)
    levels.check(int(workload.windows))
    outcomes.put(None)


def run_in_namespaces(arguments):
    out = arguments.out.resolve()
    prepare_namespaces(arguments.programs, arguments.scratch, out / "aging-logs")

    started = time.monotonic()
    cluster = Cluster(window_bytes=WINDOW_BYTES)
    cluster.start_gateway()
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

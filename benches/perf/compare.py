#!/usr/bin/env python3
"""Compares sequor, the null log and every installed peer on this machine.

  benches/perf/compare.py --quick         smoke test, in a few minutes
  benches/perf/compare.py --install       installs the peers, then measures for several hours
  benches/perf/compare.py --only sequor,etcd --workload append --point 1x1,1000x16 --rounds 5

The workloads:

  append     throughput and latency of appends in a closed loop, for each --point
  latency    from a writer to a reader, at 5,000 records of 1 KiB per second in an open loop
  topics     throughput of one producer that sends single records to 100 topics in turn

In each round, the systems run one after another, so noise on the machine affects them alike. A system gets three new
nodes on one disk for each round of a workload, in a network namespace with the MTU of an ordinary network. A JVM first
runs the workload without a measurement, for its JIT compiler. The tables show the median, minimum and maximum of the
rounds.

The script builds its programs, unless --programs names a directory with `sequor`, `sequor-lab` and `examples/guide`.
It looks for `peer-driver` there, and then in target/peer-driver/release:

  cargo build --locked --release -p sequor -p sequor-lab --bins --example guide
  CARGO_TARGET_DIR=$PWD/target/peer-driver benches/peers/driver/install.sh

Needs `unshare`, `ip`, and root or user namespaces. Writes benches/out/comparison.md and benches/out/results.json.
"""
import argparse, itertools, json, math, os, subprocess, sys
from pathlib import Path

from compare_tables import report
from compare_workloads import BATCH_MODES, OWN, WORKLOADS, family, started
from harness import REPOSITORY, Failure, argument_parser
from harness.namespaces import UNSHARE
from harness.peers import PEERS
from harness.processes import run

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target")).resolve()
QUICK = "1x1,1x256,1000x16"
FULL = "1x1,100x1,1000x1,1x16,100x16,1000x16,1x256,1x1000"
# sequor and the null log preallocate three segments of 64 MiB. To include that cost, a run must write
# four times as much.
MIN_RUN_BYTES = 4 * 3 * (64 << 20)
JVM_SYSTEMS = ["kafka", "kafka-default", "zookeeper"]


def seconds_for(args, system, case):
    """Returns the run time. A system that preallocates segments must run long enough to write MIN_RUN_BYTES."""
    if case.section == "latency":
        return args.latency_seconds
    if system not in ("sequor", "null") or args.seconds == args.seconds_max:
        return args.seconds
    wanted = math.ceil(MIN_RUN_BYTES / max(case.measure(3)["bytes_per_s"], 1))
    return min(max(wanted, args.seconds), args.seconds_max)


def measure_round(args, workload, system, results):
    """Adds a run of each case of a workload to `results`. Returns the durability and settings of the system."""
    with started(args, workload, system) as (cases, setup):
        if system in JVM_SYSTEMS and not args.quick:
            for case in cases:
                case.measure(math.ceil(args.jvm_warm_up / len(cases)))
        for case in cases:
            # The unsynced data of an earlier run must not compete for the disk.
            os.sync()
            result = case.measure(seconds_for(args, system, case))
            results.setdefault(case.section, {}).setdefault(case.name, []).append(result)
            rate = result["records_per_second" if workload == "latency" else "records_per_s"]
            print(f"{case.section:>8}  {case.name:<24} {rate:>10,.0f} records/s", file=sys.stderr)
    return setup


def measure(args):
    results = {}
    setups = {}
    skipped = {}
    failures = []
    for system in args.peers:
        try:
            run([PEERS / f"{system}.sh", "version"])
        except Failure as error:
            skipped[system] = f"not installed ({error}); pass --install"
    for round_number in range(1, args.rounds + 1):
        print(f"round {round_number}", file=sys.stderr)
        for workload, system in itertools.product(args.workload, args.only):
            if system in skipped or family(system) not in WORKLOADS[workload]:
                continue
            try:
                setups[system] = measure_round(args, workload, system, results)
            except (Failure, subprocess.TimeoutExpired) as error:
                failures.append(f"{system} failed in round {round_number} of `{workload}`: {error}")
                print(failures[-1], file=sys.stderr)
        if not results:
            sys.exit("no system produced a result: see the errors above")
        out = REPOSITORY / "benches/out"
        out.mkdir(exist_ok=True)
        text = report(args, results, setups, skipped, failures)
        (out / "comparison.md").write_text(text)
        raw = {"mtu": args.mtu, "results": results, "setups": setups, "skipped": skipped, "failures": failures}
        (out / "results.json").write_text(json.dumps(raw, indent=1))
    print(text)


def build(args):
    cargo = ["cargo", "build", "--locked", "--release"]
    if set(args.only) & set(OWN):
        subprocess.run([*cargo, "-p", "sequor", "-p", "sequor-lab", "--bins", "--example", "guide"],
                       cwd=REPOSITORY, check=True)
    if args.peers:
        command = [PEERS / "driver/install.sh"] if args.install else \
            [*cargo, f"--manifest-path={PEERS / 'driver/Cargo.toml'}"]
        subprocess.run(command, check=True, env=os.environ | {"CARGO_TARGET_DIR": str(TARGET / "peer-driver")})


def find_programs(args):
    """Adds the paths of the programs to `args`. Exits if a selected system lacks one."""
    def find(is_needed, *paths):
        found = next((path for path in paths if path.exists()), None)
        if is_needed and not found:
            sys.exit(f"{' or '.join(map(str, paths))} does not exist: --help shows how to build it")
        return found

    directory = args.programs or TARGET / "release"
    has_sequor = "sequor" in args.only
    args.lab = find(set(args.only) & set(OWN) and "append" in args.workload, directory / "sequor-lab")
    args.sequor = find(has_sequor and args.workload != ["append"], directory / "sequor")
    args.guide = find(has_sequor and "topics" in args.workload, directory / "guide", directory / "examples/guide")
    args.driver = find(args.peers, directory / "peer-driver", TARGET / "peer-driver/release/peer-driver")


def names_from(choices):
    """Returns a parser of a comma-separated list."""
    def parse(text):
        names = text.split(",")
        if unknown := set(names) - set(choices):
            raise argparse.ArgumentTypeError(f"unknown name {', '.join(unknown)}; choose from {', '.join(choices)}")
        return names

    return parse


def parse_arguments():
    parser = argument_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="three points, one round of 2 s. Not for publication")
    parser.add_argument("--install", action="store_true", help="first install the peers that are missing")
    parser.add_argument("--programs", type=lambda path: Path(path).resolve(), metavar="DIR",
                        help="use the programs in this directory, and build nothing")
    parser.add_argument("--only", type=names_from(BATCH_MODES), default=list(BATCH_MODES),
                        help="comma-separated systems (default: all)")
    parser.add_argument("--workload", type=names_from(WORKLOADS), default=list(WORKLOADS),
                        help="comma-separated workloads (default: all)")
    parser.add_argument("--mtu", type=int, default=1500, help="of the loopback interface, in bytes (default: 1500)")
    parser.add_argument("--point", help="comma-separated RECORDSxIN_FLIGHT: records per request, requests in flight")
    parser.add_argument("--size", type=int, default=128, help="record size of `append` in bytes (default: 128)")
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--seconds", type=int, help="shortest run of `append` and `topics` (default: 30)")
    parser.add_argument("--seconds-max", type=int, help="longest run of `append` and `topics` (default: 120)")
    parser.add_argument("--latency-seconds", type=int, help="run of `latency` (default: 30, which rolls two segments)")
    parser.add_argument("--jvm-warm-up", type=int, default=90, help="in seconds, for each workload (default: 90)")
    parser.add_argument("--data", help="a directory on the disk to measure (default: the temporary directory)")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    args.peers = [system for system in args.only if system not in OWN]
    args.point = args.point or (QUICK if args.quick else FULL)
    args.rounds = args.rounds or (1 if args.quick else 3)
    args.seconds = args.seconds or (2 if args.quick else 30)
    args.seconds_max = max(args.seconds_max or (2 if args.quick else 120), args.seconds)
    args.latency_seconds = args.latency_seconds or (2 if args.quick else 30)
    return args


def main():
    args = parse_arguments()
    set_up_loopback = ["ip", "link", "set", "lo", "mtu", args.mtu, "up"]
    if args.in_namespace:
        run(set_up_loopback)
        find_programs(args)
        measure(args)
        return

    try:
        run([*UNSHARE, *set_up_loopback])
    except (Failure, OSError) as error:
        sys.exit(f"cannot create a network namespace with an MTU of {args.mtu}, which needs `unshare`, `ip`, and root "
                 f"or user namespaces: {error}")
    # Building and installing need the real network.
    if not args.programs:
        build(args)
    if args.install:
        for system in args.peers:
            # If this fails, the script prints the reason, and `measure` skips the system.
            subprocess.run([PEERS / f"{system}.sh", "install"], check=False)
    if (load := os.getloadavg()[0]) > 0.5:
        print(f"warning: the machine is busy: load average {load:.1f}", file=sys.stderr)
    os.execvp(UNSHARE[0], [*UNSHARE, sys.executable, *sys.argv, "--in-namespace"])


main()

#!/usr/bin/env python3
"""Compares the append throughput and latency of sequor, the null log and every installed peer on this machine.

  benches/perf/compare.py --quick         smoke test, in a few minutes
  benches/perf/compare.py --install       installs the peers, then measures for several hours
  benches/perf/compare.py --only sequor,etcd --point 1x1,1000x16 --rounds 5

In each round, the systems run one after another, so noise on the machine affects them alike. A system gets three new
nodes on loopback and on one disk for each round. A JVM first runs all points without a measurement, for its JIT
compiler. The table shows the median, minimum and maximum of the rounds.

Writes benches/out/comparison.md and benches/out/results.json.
"""
import contextlib, functools, json, math, os, pathlib, statistics, subprocess, sys, tempfile

from harness import REPOSITORY, Failure, argument_parser
from harness.peers import PEERS, peer_cluster
from harness.processes import run

TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", REPOSITORY / "target"))
LAB, DRIVER = TARGET / "release/sequor-lab", TARGET / "peer-driver/release/peer-driver"
QUICK = "1x1,1x256,1000x16"
FULL = "1x1,100x1,1000x1,1x16,100x16,1000x16,1x256,1x1000"
# How a system sends a batch: as individual records, as a transaction, or as one value that holds all records.
BATCH_MODES = {
    "null": ["each"], "null-in-place": ["each"], "sequor": ["each"],
    "etcd": ["txn", "value"], "etcd-latest": ["txn", "value"],
    "nats": ["each", "value"], "nats-latest": ["each", "txn", "value"],
    "nats-default": ["each", "value"],
    "zookeeper": ["txn", "value"], "kafka": ["each"], "kafka-default": ["each"],
}
OWN = {"null": "stores bytes only", "null-in-place": "stores bytes only, reusing one segment", "sequor": "defaults"}
# sequor and the null log preallocate three segments of 64 MiB. To include that cost, a run must write
# four times as much.
MIN_RUN_BYTES = 4 * 3 * (64 << 20)
JVM_SYSTEMS = ["kafka", "kafka-default", "zookeeper"]


def measure_own(args, system, directory, _mode, point, seconds):
    batch, in_flight = point.split("x")
    arguments = ["bench", "append", f"--batch={batch}", f"--in-flight={in_flight}"]
    if system != "sequor":
        arguments = ["null-log", "run", f"--point={point}", f"--data={tempfile.mkdtemp(dir=directory)}"]
    if system == "null-in-place":
        arguments += ["--in-place", "--segment-bytes=268435456"]
    arguments += [f"--size={args.size}", f"--seconds={seconds}", "-o=json"]
    return json.loads(run([LAB, *arguments], timeout=None, env={**os.environ, "TMPDIR": directory}))["results"][0]


def measure_peer(arguments, mode, point, seconds):
    command = [DRIVER, *arguments, f"--point={point}", f"--how={mode}", f"--seconds={seconds}", "--warm-up=1"]
    return json.loads(run(command, timeout=None))["results"][0]


@contextlib.contextmanager
def started(args, system):
    """Yields a function that does one run, and the durability and settings of the system."""
    with tempfile.TemporaryDirectory(dir=args.data) as directory:
        if system in OWN:
            setup = {"durability": "fsync by a majority", "settings": f"{OWN[system]}, TLS"}
            yield functools.partial(measure_own, args, system, directory), setup
            return
        with peer_cluster(system, directory) as (addresses, setup):
            arguments = [system.split("-")[0], f"--endpoint={addresses}",
                         f"--size={args.size}", "--process=" + ",".join(map(str, setup["processes"]))]
            if system == "kafka":
                arguments.append("--flush-messages=1")
            yield functools.partial(measure_peer, arguments), setup


def seconds_for(args, system, measure, point):
    """Returns the run time. A system that preallocates segments must run long enough to write MIN_RUN_BYTES."""
    if system not in ("sequor", "null") or args.seconds == args.seconds_max:
        return args.seconds
    wanted = math.ceil(MIN_RUN_BYTES / max(measure("each", point, 3)["bytes_per_s"], 1))
    return min(max(wanted, args.seconds), args.seconds_max)


def measure_round(args, system, results):
    """Adds a run of each point to `results`. Returns the durability and settings of the system."""
    runs = [(mode, point) for point in args.point.split(",")
            for mode in (["each"] if point.startswith("1x") else BATCH_MODES[system])]
    with started(args, system) as (measure, setup):
        if system in JVM_SYSTEMS and not args.quick:
            for mode, point in runs:
                measure(mode, point, math.ceil(args.jvm_warm_up / len(runs)))
        for mode, point in runs:
            name = title(system, mode, point)
            # The unsynced data of an earlier run must not compete for the disk.
            os.sync()
            result = measure(mode, point, seconds_for(args, system, measure, point))
            results.setdefault(point, {}).setdefault(name, []).append(result)
            print(f"{point:>8}  {name:<24} {result['records_per_s']:>10,.0f} records/s  "
                  f"p99 {result['p99_us'] / 1000:.2f} ms", file=sys.stderr)
    return setup


def title(system, mode, point):
    name = {"null": "null log", "null-in-place": "null log, in place"}.get(system, system)
    return name if mode == "each" or point.startswith("1x") else f"{name}, {mode}"


def table(args, results, setups, skipped):
    cpu, cores = next((line.split(": ")[1].strip() for line in open("/proc/cpuinfo") if line.startswith("model name")),
                      "unknown processor"), os.cpu_count()
    text = [f"Records of {args.size} bytes, three nodes on loopback, {args.rounds} rounds of {args.seconds} to "
            f"{args.seconds_max} s; {cpu}, {cores} cores, Linux {os.uname().release}.", ""]
    for point, rows in results.items():
        batch, in_flight = point.split("x")
        text += [f"## {batch} record{'s' * (batch != '1')} per request, {in_flight} in flight", "",
                 "| | records/s (min - max) | p50 ms | p99 ms | CPU us/record |", "|---|---:|---:|---:|---:|"]
        for name, runs in rows.items():
            rates = [run["records_per_s"] for run in runs]
            median = lambda field: statistics.median(run.get(field) or 0 for run in runs)
            bad = sum(run.get("errors", 0) + run.get("elections", 0) for run in runs)
            warning = f"; {bad} errors or elections" * bool(bad)
            text.append(f"| {name}{warning} | {statistics.median(rates):,.0f} "
                        f"({min(rates):,.0f} - {max(rates):,.0f}) | "
                        f"{median('p50_us') / 1000:.2f} | {median('p99_us') / 1000:.2f} | "
                        f"{median('broker_cpu_us_per_record'):.2f} |")
        text.append("")
    text += ["| | acknowledges after | settings |", "|---|---|---|"]
    text += [f"| {name} | {setup['durability']} | {setup['settings']} |" for name, setup in setups.items()]
    return "\n".join(text + [""] + [f"{name}: no results: {error}" for name, error in skipped.items()]) + "\n"


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="three points, one round of 2 s. Not for publication")
    parser.add_argument("--install", action="store_true", help="first install the peers that are missing")
    parser.add_argument("--only", default=",".join(BATCH_MODES), help="comma-separated systems (default: all)")
    parser.add_argument("--point", help="comma-separated RECORDSxIN_FLIGHT: records per request, requests in flight")
    parser.add_argument("--size", type=int, default=128, help="record size in bytes")
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--seconds", type=int, help="shortest run (default: 30)")
    parser.add_argument("--seconds-max", type=int, help="longest run (default: 120)")
    parser.add_argument("--jvm-warm-up", type=int, default=90, help="in seconds (default: 90)")
    parser.add_argument("--data", help="a directory on the disk to measure (default: the temporary directory)")
    args = parser.parse_args()
    systems = args.only.split(",")
    if unknown := set(systems) - set(BATCH_MODES):
        parser.error(f"unknown system {', '.join(unknown)}; choose from {', '.join(BATCH_MODES)}")
    args.point = args.point or (QUICK if args.quick else FULL)
    args.rounds = args.rounds or (1 if args.quick else 3)
    args.seconds = args.seconds or (2 if args.quick else 30)
    args.seconds_max = max(args.seconds_max or (2 if args.quick else 120), args.seconds)

    subprocess.run(["cargo", "build", "--locked", "--release", "-p", "sequor-lab"], cwd=REPOSITORY, check=True)
    if set(systems) - set(OWN):
        build = [PEERS / "driver/install.sh"] if args.install else \
            ["cargo", "build", "--locked", "--release", f"--manifest-path={PEERS / 'driver/Cargo.toml'}"]
        subprocess.run(build, check=True, env={**os.environ, "CARGO_TARGET_DIR": str(TARGET / "peer-driver")})
    if (load := os.getloadavg()[0]) > 0.5:
        print(f"warning: the machine is busy: load average {load:.1f}", file=sys.stderr)

    results, setups, skipped = {}, {}, {}
    for system in set(systems) - set(OWN):
        try:
            if args.install:
                run([PEERS / f"{system}.sh", "install"], timeout=None)
            run([PEERS / f"{system}.sh", "version"])
        except Failure as error:
            skipped[system] = f"not installed ({error}); pass --install"
    for round_number in range(1, args.rounds + 1):
        print(f"round {round_number}", file=sys.stderr)
        for system in (system for system in systems if system not in skipped):
            try:
                setups[system] = measure_round(args, system, results)
            except Failure as error:
                print(f"{system} failed: {error}", file=sys.stderr)
        if not results:
            sys.exit("no system produced a result: see the errors above")
        out = REPOSITORY / "benches/out"
        out.mkdir(exist_ok=True)
        (out / "comparison.md").write_text(table(args, results, setups, skipped))
        raw = {"results": results, "setups": setups, "skipped": skipped}
        (out / "results.json").write_text(json.dumps(raw, indent=1))
    print(table(args, results, setups, skipped))


main()

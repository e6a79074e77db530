#!/usr/bin/env python3
"""Runs sequor on hosts in network namespaces, over slow, lossy and restricted networks, and asserts its targets.

    benches/system/networks/run.py [--short] [--runs N] [--json FILE] PROGRAMS [SCENE...]

PROGRAMS is the directory with `sequor` (feature `gateway`). Without a SCENE, all scenes run. etcd runs the same scenes
for comparison. The exit code is 1 if any run misses a target, and the logs of that run are kept. It is 77 if
this machine does not allow network namespaces.

Requires root or user namespaces, iproute2, nftables, socat and a C compiler. The comparison requires etcd, etcdctl and
Go, and the scene `linearizable` requires Go. If the machine does not allow namespaces, the script says so and succeeds.
"""
import argparse, concurrent.futures, json, os, pathlib, random, shutil, signal, statistics, subprocess, sys, tempfile
import threading

from harness import Failure, argument_parser
from harness.namespaces import SKIPPED, UNSHARE
from network import SCRATCH
from scenes import SCENES, SEQUOR_ONLY, Trial

HERE = pathlib.Path(__file__).resolve().parent
# Uses each feature of the kernel that the scenes need.
PROBE = """mount -t tmpfs probe /run; ip netns add probe; ip link add one type veth peer name other
    ip tuntap add delay mode tun; tc qdisc add dev one root tbf rate 1mbit burst 32k latency 1ms
    nft add table ip probe"""
TRIAL_TIMEOUT_S = 600
NOTES_PER_ROW_MAX = 4
# The scenes mostly wait for slow links, so the short form runs several at once.
SHORT_FORM_JOBS = 4


def parse_arguments():
    scenes = "\n".join(f"  {name:14}{scene.__doc__}" for name, scene in SCENES.items())
    parser = argument_parser(__doc__, epilog=f"scenes:\n{scenes}")
    parser.add_argument("programs", metavar="PROGRAMS", type=pathlib.Path)
    parser.add_argument("scenes", metavar="SCENE", nargs="*", default=[*SCENES])
    parser.add_argument("--short", action="store_true", help="less data, in parallel, no etcd, and no timed targets")
    parser.add_argument("--runs", metavar="N", type=int, default=1, help="runs of each scene; each must pass")
    parser.add_argument("--jobs", metavar="N", type=int,
                        help=f"trials that run at once; default: 1, or {SHORT_FORM_JOBS} with --short")
    parser.add_argument("--no-etcd", action="store_true", help="omit etcd, and the targets that depend on it")
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 32), help="selects the order of the faults")
    parser.add_argument("--json", metavar="FILE", type=pathlib.Path, help="also write the results to FILE")
    parser.add_argument("--logs", metavar="DIR", type=pathlib.Path, default=HERE.parents[1] / "out/networks",
                        help="where to keep the logs of failed runs; default: benches/out/networks")
    # The system for which this process runs one trial, inside the namespaces.
    parser.add_argument("--trial", help=argparse.SUPPRESS)
    arguments = parser.parse_intermixed_args()
    if unknown := set(arguments.scenes) - set(SCENES):
        parser.error(f"there is no scene {min(unknown)}: choose from {', '.join(SCENES)}")
    if arguments.jobs is None:
        arguments.jobs = SHORT_FORM_JOBS if arguments.short else 1
    if min(arguments.runs, arguments.jobs) < 1:
        parser.error("--runs and --jobs must be at least 1")
    return arguments


def trial_main(arguments):
    """Runs one trial, and prints its measurements as JSON lines."""
    # The parent holds the other end of stdin, so the trial ends even if the parent is killed.
    threading.Thread(target=lambda: (os.read(0, 1), os._exit(1)), daemon=True).start()
    try:
        SCENES[arguments.scenes[0]](Trial(arguments.trial, arguments.short, arguments.seed))
    except Failure as error:
        sys.exit(str(error))
    finally:
        for log in SCRATCH.glob("*.log"):
            shutil.copy(log, arguments.logs)


def run_trial(arguments, scene, system, run, logs):
    """Runs one trial in new namespaces, and returns its measurements. Copies its logs to the directory `logs`."""
    logs.mkdir()
    command = ["timeout", "--signal", "KILL", TRIAL_TIMEOUT_S, *UNSHARE, sys.executable, HERE / "run.py",
               "--trial", system, "--seed", arguments.seed + run, "--logs", logs, *["--short"] * arguments.short,
               arguments.programs, scene]
    with tempfile.TemporaryFile("w+") as errors:
        with subprocess.Popen([*map(str, command)], stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                              stderr=errors) as trial:
            measurements = [json.loads(line) for line in trial.stdout]
            trial.wait()
        if trial.returncode:
            errors.seek(0)
            reason = errors.read().strip() or f"exit code {trial.returncode}"
            measurements.append({"name": "aborted runs", "value": 1, "at_most": 0, "notes": [reason]})
    print(f"{scene}: run {run + 1} on {system} has ended", file=sys.stderr)
    return measurements


def evaluate(scene, runs, etcd_runs):
    """Returns a row for each measurement of a scene: its values, its target, and the runs that missed the target."""
    def values(trials, name):
        return [next((found["value"] for found in trial if found["name"] == name), None) for trial in trials]

    rows = {}
    for run, trial in enumerate(runs):
        for found in trial:
            name, at_least, at_most = found["name"], found.get("at_least"), found.get("at_most")
            row = rows.setdefault(name, {"scene": scene, "name": name, "sequor": values(runs, name),
                                         "etcd": values(etcd_runs, name), "failed_runs": [], "notes": []})
            is_comparable = "times_etcd" in found and etcd_runs
            if is_comparable and None not in row["etcd"]:
                at_most = round(found["times_etcd"] * statistics.median(row["etcd"]), 1)
            row.update(at_least=at_least, at_most=at_most)
            if is_comparable and at_most is None:
                row["failed_runs"].append(run)
                row["notes"].append("the target is unknown, because etcd has no result")
            elif at_most is not None and found["value"] > at_most or at_least is not None and found["value"] < at_least:
                row["failed_runs"].append(run)
                row["notes"] += found.get("notes", [])
    return [*rows.values()]


def print_table(rows):
    def cells(row):
        bounds = ("<=", row["at_most"]), (">=", row["at_least"])
        target = " ".join(f"{sign} {bound}" for sign, bound in bounds if bound is not None)
        values = [" ".join("-" if value is None else str(value) for value in row[key]) for key in ("sequor", "etcd")]
        return [row["scene"], row["name"], *values, target, "FAIL" if row["failed_runs"] else target and "ok"]

    table = [["scene", "measurement", "sequor", "etcd", "target", ""], *map(cells, rows)]
    widths = [max(map(len, column)) for column in zip(*table)]
    for line in table:
        print("  ".join(map(str.ljust, line, widths)).rstrip())
    for row in rows:
        for note in row["notes"][:NOTES_PER_ROW_MAX]:
            print(f"{row['scene']}, {row['name']}: {note}")


def require(*programs):
    if missing := [program for program in programs if not shutil.which(program)]:
        sys.exit(f"cannot find {', '.join(missing)}: see --help for the requirements")


def build_tools(directory, needs_porcupine, needs_etcd):
    subprocess.run(["cc", "-O2", "-Wall", "-o", directory / "delay-line", HERE / "delay_line.c"], check=True)
    for module in [HERE / "porcupine"] * needs_porcupine + [HERE.parent / "compat/etcd-client"] * needs_etcd:
        require("go")
        subprocess.run(["go", "build", "-C", module, "-buildvcs=false", "-o", directory / module.name], check=True)


def main(arguments, scratch):
    for name in [name for name in os.environ if name.startswith(("SEQUOR_", "ETCD")) and name != "SEQUOR_LOG"]:
        del os.environ[name]
    os.environ["PATH"] = f"{arguments.programs.resolve()}:{scratch}:{os.environ['PATH']}:/usr/bin:/usr/sbin:/sbin"
    os.environ["SEQUOR_LOG_FORMAT"] = "text"
    require(arguments.programs / "sequor")
    require("unshare", "nsenter", "ip", "tc", "nft", "socat", "cc")
    probe = subprocess.run([*UNSHARE, "sh", "-ec", PROBE], capture_output=True, text=True)
    if probe.returncode:
        print(f"skipped, because this machine does not allow the network namespaces: {probe.stderr.strip()}")
        return SKIPPED
    compared = set() if arguments.short or arguments.no_etcd else set(arguments.scenes) - SEQUOR_ONLY
    if compared:
        require("etcd", "etcdctl")
    build_tools(scratch, "linearizable" in arguments.scenes, bool(compared))

    pool, runs = concurrent.futures.ThreadPoolExecutor(arguments.jobs), range(arguments.runs)
    trials = {(scene, system, run): pool.submit(run_trial, arguments, scene, system, run,
                                                scratch / f"{scene}-{system}-{run + 1}")
              for scene in dict.fromkeys(arguments.scenes) for run in runs
              for system in ["sequor"] + ["etcd"] * (scene in compared)}

    def results(scene, system):
        return [trials[scene, system, run].result() for run in runs if (scene, system, run) in trials]

    rows = [row for scene in dict.fromkeys(arguments.scenes)
            for row in evaluate(scene, results(scene, "sequor"), results(scene, "etcd"))]
    print_table(rows)
    if arguments.json:
        arguments.json.write_text(json.dumps({"seed": arguments.seed, "results": rows}, indent=2) + "\n")
    failed = sorted({f"{row['scene']}-sequor-{run + 1}" for row in rows for run in row["failed_runs"]})
    for name in failed:
        shutil.rmtree(arguments.logs / name, ignore_errors=True)
        print(f"the logs are in {shutil.copytree(scratch / name, arguments.logs / name)}")
    return 1 if failed else 0


if __name__ == "__main__":
    arguments = parse_arguments()
    if arguments.trial:
        sys.exit(trial_main(arguments))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="networks-") as scratch:
            sys.exit(main(arguments, pathlib.Path(scratch)))
    except KeyboardInterrupt:
        # A normal exit would wait for the trials. This closes their stdin, which ends them.
        os._exit(130)

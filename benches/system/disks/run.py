#!/usr/bin/env python3
"""Runs brokers on real file systems, over devices that drop unflushed pages, return wrong data and fail reads.

    just disks [OPTIONS]
    target/tools/bin/python benches/system/disks/run.py [OPTIONS] PROGRAMS

PROGRAMS is the directory with `sequor`. The test runs the scenes, and then random rounds. No acknowledged record may be
lost, no id may repeat, and the brokers must recover without an operator. docs/testing.md describes the rounds.

Requires root, FUSE, loop devices, and the packages of `.ci/install.sh --all`.
Exit code: 0 if the test passed, 1 if it failed, and 77 if it was skipped because it may not mount.
"""
import argparse, collections, itertools, os, random, shutil, sys, time
from pathlib import Path

from client import Client
from cluster import DiskCluster
from device import start_devices
from harness import Failure, argument_parser, scratch_directory
from harness.namespaces import SKIPPED, rerun_in_namespaces
from harness.processes import exit_if_static, run
from rounds import KINDS, Rounds
from scenes import SCENES
from volume import MKFS

SECTOR_BYTES = ["512", "4096"]
# Each round reads the whole log, so the rounds of an old cluster are slow.
ROUNDS_PER_CLUSTER_MAX = 20
COLUMNS = ["scenes", "rounds", "records", "ids", "dropped pages", "damaged pages", "waits", "failures"]


def parse_arguments():
    scenes = "".join(f"\n  {name}\n      {scene.run.__doc__}" for name, scene in SCENES.items())
    parser = argument_parser(__doc__, epilog=f"scenes:{scenes}")

    def add_list(flag, choices, description):
        def parse(text):
            if unknown := set(text.split(",")) - set(choices):
                raise argparse.ArgumentTypeError(f"{min(unknown)!r} is not one of {', '.join(choices)}")
            return text.split(",")

        parser.add_argument(flag, metavar="A,B", type=parse, default=list(choices), help=f"{description}; default: all")

    parser.add_argument("programs", metavar="PROGRAMS", type=lambda path: Path(path).resolve())
    parser.add_argument("--rounds", metavar="N", type=int, default=200, help="in total; default: 200")
    parser.add_argument("--seed", metavar="N", type=int, default=1, help="selects the faults; default: 1")
    parser.add_argument("--short", action="store_true", help="run each scene on one file system instead of all")
    add_list("--only", ["rounds", *SCENES], "`rounds`, or names of scenes")
    add_list("--kinds", KINDS, f"the kinds of rounds: {', '.join(KINDS)}")
    add_list("--file-systems", MKFS, ", ".join(MKFS))
    add_list("--sectors", SECTOR_BYTES, "512 or 4096 bytes. Scenes use the first")
    # Set for the process that runs inside the namespaces.
    parser.add_argument("--scratch", type=Path, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    mkfs = [f"mkfs.{name}" for name in arguments.file_systems]
    for program in arguments.programs / "sequor", "eatmydata", "losetup", "ip", "nft", *mkfs:
        if not shutil.which(program):
            parser.error(f"{program} is missing: build or install it")
    if "control" in arguments.only:
        exit_if_static(arguments.programs / "sequor")
    return arguments


class Test:
    """Runs scenes and rounds, and counts their results by layout: a file system and a sector size."""

    def __init__(self, arguments):
        self.arguments = arguments
        self.devices = start_devices(arguments.scratch, 3)
        self.started = time.monotonic()
        self.totals = collections.defaultdict(collections.Counter)

    def cluster(self, name, layout, brokers=3):
        directory = self.arguments.scratch / f"{name}-{layout[0]}"
        return DiskCluster(directory, self.arguments.programs, self.devices[:brokers], layout[0], int(layout[1]))

    def report(self, layout, text, error=None):
        self.totals[layout]["failures"] += bool(error)
        result = "FAILED" if error else "ok"
        print(f"{time.monotonic() - self.started:5.0f} s  {result:6}  {'/'.join(layout):10}  {text}", flush=True)
        if error:
            print(f"{'':17}{error}", flush=True)

    def run_scenes(self):
        for index, (name, scene) in enumerate(SCENES.items(), self.arguments.seed):
            file_systems = [each for each in self.arguments.file_systems if each in scene.file_systems]
            if name in self.arguments.only and file_systems:
                for each in [file_systems[index % len(file_systems)]] if self.arguments.short else file_systems:
                    self.run_scene(name, scene, (each, self.arguments.sectors[0]))

    def run_scene(self, name, scene, layout):
        self.totals[layout]["scenes"] += 1
        try:
            with self.cluster(name, layout, scene.brokers) as cluster:
                result = scene.run(cluster, Client(cluster), random.Random(self.arguments.seed))
                cluster.require_running()
            self.report(layout, f"{name}: {result}" if result else name)
        except Failure as error:
            self.report(layout, name, error)

    def run_rounds(self):
        layouts = list(itertools.product(self.arguments.file_systems, self.arguments.sectors))
        count = self.arguments.rounds
        for index, layout in enumerate(layouts):
            numbers = list(range(count * index // len(layouts) + 1, count * (index + 1) // len(layouts) + 1))
            while numbers:
                last = self.run_cluster(layout, numbers[:ROUNDS_PER_CLUSTER_MAX])
                numbers = [number for number in numbers if number > last]

    def run_cluster(self, layout, numbers):
        """Runs rounds on a new cluster until one fails or costs a broker. Returns the number of the last one."""
        totals = self.totals[layout]
        number = numbers[0]
        events = [f"the setup of round {number}"]
        try:
            with self.cluster(f"from-round-{number}", layout) as cluster:
                rounds = Rounds(cluster, totals, f"{self.arguments.seed} {number}")
                for number in numbers:
                    kind = self.arguments.kinds[(number - 1) % len(self.arguments.kinds)]
                    events = [f"round {number} of {self.arguments.rounds} ({kind})"]
                    totals["rounds"] += 1
                    for name in cluster.brokers:
                        cluster.append(f"{name}.log", events)
                    rounds.run(kind, f"{self.arguments.seed} {number} {kind}", events)
                    if number == numbers[-1] and not rounds.has_lost_broker:
                        rounds.client.check_follower(rounds.damaged)
                    self.report(layout, ", ".join(events))
                    if rounds.has_lost_broker:
                        break
                totals.update(records=len(rounds.client.records), ids=len(rounds.client.ids))
        except Failure as error:
            self.report(layout, ", ".join(events), error)
        return number

    def finish(self):
        """Prints the table, and returns the exit code."""
        total = sum(self.totals.values(), collections.Counter())
        print(f"\n{'':10}", *COLUMNS, sep="  ")
        for layout, counts in [*sorted(self.totals.items()), (["total"], total)]:
            print(f"{'/'.join(layout):10}", *(f"{counts[column]:{len(column)}}" for column in COLUMNS), sep="  ")
        has_passed = bool(total) and not total["failures"]
        print(f"\n{'passed' if has_passed else 'FAILED'} with seed {self.arguments.seed}", flush=True)
        return 0 if has_passed else 1


def main():
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    arguments = parse_arguments()
    if arguments.scratch:
        run(["ip", "link", "set", "lo", "up"])
        test = Test(arguments)
        test.run_scenes()
        if "rounds" in arguments.only:
            test.run_rounds()
        return test.finish()
    if os.geteuid() or not all(os.access(path, os.W_OK) for path in ("/dev/fuse", "/dev/loop-control")):
        print("SKIPPED, because the test needs root, /dev/fuse and /dev/loop-control")
        return SKIPPED
    with scratch_directory("disks") as scratch:
        if code := rerun_in_namespaces("--scratch", scratch):
            sys.exit(code)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)

"""Selects and runs the scenarios of a script, and prints their results."""
import os, shutil, subprocess, sys, time

from harness import Failure, argument_parser, scratch_directory

HERE = os.path.dirname(os.path.realpath(__file__))


def parse_options(description, scenarios):
    options = argument_parser(description)
    options.add_argument("--keep", action="store_true", help="keep the logs, even if all scenarios pass")
    options.add_argument("programs", type=os.path.realpath)
    options.add_argument("names", nargs="*", help=", ".join(scenarios))
    options = options.parse_args()
    if unknown := set(options.names) - set(scenarios):
        sys.exit(f"unknown scenarios: {', '.join(unknown)}")
    return options


def run_scenarios(options, scenarios, run):
    """Calls `run(scenario, directory, programs)` for each selected scenario, and prints a table."""
    print("| name | scenario | result | seconds |\n|---|---|---|--:|", flush=True)
    failed = False
    with scratch_directory("kafka-programs", options.keep) as directory:
        for name in options.names or scenarios:
            started = time.monotonic()
            try:
                summary = run(scenarios[name], f"{directory}/{name}", options.programs)
                result = f"ok: {summary}" if summary else "ok"
            except (Failure, subprocess.TimeoutExpired) as failure:
                failed = True
                result = f"FAILED: {failure}"
            shutil.rmtree(f"{directory}/{name}/cluster", ignore_errors=True)
            print(f"| {name} | {scenarios[name].__doc__} | {result} | {time.monotonic() - started:.0f} |", flush=True)
        if failed:
            sys.exit(1)

"""Runs the commands of a suite."""
import os, subprocess

from harness.kafka.install import version


def output(directory, *command):
    return subprocess.check_output(command, cwd=directory, text=True)


def run_logged(command, directory, log, **variables):
    """Runs tests, and returns their output."""
    variables = os.environ | variables | {"KAFKA_VERSION": version("kafka-clients")}
    with open(log, "w") as file:
        subprocess.run(command, cwd=directory, env=variables, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    return log.read_text(errors="replace")


def failures(results):
    """Returns the failed tests, without the parents of failed subtests."""
    failed = [test for test, result in results.items() if result == "FAIL"]
    return {test for test in failed if not any(other.startswith(f"{test}/") for other in failed)}

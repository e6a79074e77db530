"""Runs the table of behaviours that the Rust library and the command line also run."""

import asyncio
import sys
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
from conftest import wait_for

import pysequor as sequor
from pysequor import aio

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

SCENARIOS = tomllib.loads((Path(__file__).parents[3] / "tools/tests/once_behaviours.toml").read_text())["scenario"]
DURATIONS = "grace", "wait", "retention", "expire_after"
STEP_KEYS = {"work", "check", "arguments", "retry_on_any", "ignore_result", "operator", "supply", "expect", "result"}
STEP_KEYS |= {"runs", "state", *(f"{option}_ms" for option in DURATIONS)}


class SafeFailure(Exception):
    pass


class Scenario:
    def __init__(self, cluster, client, name, caller):
        self.cluster, self.client, self.name, self.runs = cluster, client, name, 0
        self.front_end, self.caller = type(caller), caller

    def call(self, step):
        """Returns the outcome of a call, and its result."""
        answers, kind = list(step.get("check", [])), step.get("work", "succeed")
        client = self.front_end(self.cluster.context) if kind == "crash" else self.caller

        def work(arguments):
            self.runs += 1
            if kind == "crash":
                # Closing the native connection revokes the lease, and nothing can be reported afterwards.
                wait_for(client._connection.close().is_done)
            if kind in ("fail", "fail-safely"):
                raise OSError if kind == "fail" else SafeFailure
            return "x" * (17 << 20) if kind == "oversize" else f"run {self.runs}"

        def check(arguments):
            answer = answers.pop(0) if answers else pytest.fail("the check was called too often")
            if answer == "fail":
                raise ConnectionError
            return answer == "done" and sequor.Done("checked")

        options = {it: timedelta(milliseconds=step[f"{it}_ms"]) for it in DURATIONS if f"{it}_ms" in step}
        once = client.once(
            key=lambda _: self.name,
            check=check if "check" in step else None,
            retry_on="any" if step.get("retry_on_any") else SafeFailure,
            ignore=["self", "client", "kind"],
            ignore_result=step.get("ignore_result", False),
            **{"grace": 0} | options,
        )(work)
        finish = asyncio.run if self.front_end is aio.Client else lambda result: result
        try:
            return "done", finish(once(step.get("arguments", "a"))) or ""
        except (OSError, SafeFailure) as error:
            return "unknown" if "--resolve" in "".join(getattr(error, "__notes__", [])) else "failed", None
        except sequor.NoResult as error:
            return ("done", "") if "without one" in str(error) else ("result-unavailable", None)
        except sequor.Error as error:
            return {sequor.UnknownOutcome: "unknown", sequor.Conflict: "conflict"}.get(type(error), error), None
        finally:
            assert answers == []

    def operate(self, step):
        with suppress(sequor.Conflict):
            if step["operator"] == "delete":
                return "done" if self.client.delete_task(self.name) else "rejected"
            supplied = [step["supply"]] if "supply" in step else []
            self.client.resolve_task(self.name, step["operator"].removeprefix("resolve-"), *supplied)
            return "done"
        return "rejected"

    def run(self, step):
        assert step.keys() <= STEP_KEYS
        outcome, result = (self.operate(step), None) if "operator" in step else self.call(step)
        states = [task.state for task in self.client.tasks(self.name)] or ["absent"]
        seen = {"expect": outcome, "result": result, "runs": self.runs, "state": states[0]}
        assert step | {key: value for key, value in seen.items() if key in step} == step


@pytest.fixture(scope="module", params=[sequor.Client, aio.Client], ids=["blocking", "aio"])
def caller(cluster, request):
    return request.param(cluster.context)


@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario["name"])
def test_behaviour(cluster, client, name, scenario, caller):
    running = Scenario(cluster, client, name, caller)
    for step in scenario["steps"]:
        running.run(step)

"""Runs the example programs of docs/python.md and README.md unmodified."""

import re
import subprocess
import sys
from pathlib import Path

import pysequor

PACKAGE = Path(__file__).parents[1]


def programs(page):
    return re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)


def test_each_program_can_be_run_twice(sequor_cluster, tmp_path):
    def run(*args):
        done = subprocess.run([sys.executable, *args], cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True)
        return done.stdout.splitlines()

    for program in programs(PACKAGE / "../../docs/python.md"):
        (tmp_path / program.split()[1]).write_text(program)
    printed = {
        "orders.py": ["0 already written, 2 new", "0 tea", "1 coffee", "2 already written, 0 new", "0 tea", "1 coffee"],
        "tickets.py": ["continuing at 0", "continuing at 1000"],
        "payments.py": ["Receipt(order=1, amount=Decimal('4.50'))"] * 2,
        "billing.py": ["{\"id\": 3} KeyError: 'amount'"] * 2,
        "accounts.py": ["opened", "balance 100", "total 100", "balance 100", "total 100"],
        "seats.py": ["imported 10000 seats", "already imported"],
        "settings.py": ["{'mode': 'fast'}"] * 2,
        "leader.py": ["host-1 is the leader"] * 2,
        "nightly.py": ["building the report", "412 rows", "412 rows"],
        "events.py": ["login", "logout"] * 2,
    }
    assert {path.name for path in tmp_path.glob("*.py")} == {*printed, "test_orders.py"}
    assert {name: run(name) + run(name) for name in printed} == printed
    assert (tmp_path / "payments.txt").read_text() == "1\n2\n"
    assert sequor_cluster.run("tail", "--producer", "consumer/billing", "-o", "raw") == '{"paid": 2}\n'
    assert "1 passed" in run("-m", "pytest", "-q", "test_orders.py")[-1]


def test_readme_example_runs(sequor_cluster):
    [program] = programs(PACKAGE / "README.md")
    assert [subprocess.check_output([sys.executable, "-c", program]) for _ in range(2)] == [b"1\n", b"2\n"]


def test_package_needs_only_the_standard_library(tmp_path):
    (tmp_path / "pysequor").symlink_to(Path(pysequor.__file__).parent)
    # `-S` hides the installed packages.
    subprocess.run([sys.executable, "-S", "-c", "import pysequor.aio, pysequor.testing"], cwd=tmp_path, check=True)

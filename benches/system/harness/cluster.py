"""Brokers and gateways on free ports."""
import collections, json, os
from pathlib import Path

from .checks import expect, require
from .ports import free_addresses, is_listening
from .processes import Processes
from .waiting import TIMEOUT_S, wait_for

# The addresses of a gateway. `http` also serves etcd's API.
Gateway = collections.namedtuple("Gateway", "http kafka")


class Cluster(Processes):
    """The processes broker-1, broker-2 and so on, with their files in the subdirectory `cluster`.

    Each process of the cluster gets `programs` in its PATH, and the context and the `settings` as SEQUOR_* variables.
    """

    def __init__(self, directory, programs, brokers=3, **settings):
        super().__init__(directory)
        self.brokers = [f"broker-{number}" for number in range(1, brokers + 1)]
        self.gateways = {}
        settings["context"] = self.directory / "cluster/context.toml"
        self.environment |= {f"SEQUOR_{name.upper()}": str(value) for name, value in settings.items()}
        self.use_programs(programs)

    def use_programs(self, programs):
        """Selects the build for the processes that start from now on."""
        self.programs = Path(programs).resolve()
        require((self.programs / "sequor").exists(), f"{self.programs}/sequor does not exist: build it first")
        self.environment["PATH"] = f"{self.programs}:{os.environ['PATH']}"

    def set_up(self):
        count = len(self.brokers)
        self.sequor("certs", "init", "cluster", "--brokers", count, "--listen", ",".join(free_addresses(count)))
        for name in self.brokers:
            self.start_broker(name)
        self.wait_for_quorum()

    def start_broker(self, name, files="cluster"):
        return self.start(name, ["sequor", "serve", "--config", f"{files}/{name}.toml"])

    def start_gateway(self, name="gateway", *flags, kafka=None):
        """Returns the addresses of a new gateway once it listens. `kafka` is an address, or True for a free one."""
        http, free = free_addresses(2)
        gateway = Gateway(http, free if kafka is True else kafka)
        listeners = ["--listen", http, *(["--kafka-listen", gateway.kafka] if kafka else [])]
        process = self.start(name, ["sequor", "gateway", *listeners, *flags])
        wait_for(name, lambda: process.poll() is not None or all(map(is_listening, filter(None, gateway))))
        process.require_running()
        self.gateways[name] = gateway
        return gateway

    def require_no_gateway_errors(self):
        for name in self.gateways:
            expect(f"the errors of {name}", [line for line in self.lines(f"{name}.log") if '"ERROR"' in line], [])

    def sequor(self, *arguments, **options):
        return self.run(["sequor", *arguments], **options)

    def rows(self, *arguments, **options):
        """Runs `sequor` with JSON output, and returns its parsed lines."""
        return [json.loads(line) for line in self.sequor(*arguments, "-o", "json", **options).splitlines()]

    def grant(self, user, *rules):
        self.sequor("access", "grant", user, ", ".join(rules))

    def wait_for_quorum(self):
        # A linearizable read waits for a leader.
        self.sequor("topic", "list", "--request-timeout", f"{TIMEOUT_S}s")

    def statuses(self, *flags):
        """Returns the rows of `sequor status`, by the name of the broker."""
        report = json.loads(self.sequor("status", "-o", "json", *flags, check=False) or "{}")
        return {f"broker-{row['id']}": row for row in report.get("brokers", [])}

    def leader(self):
        """Waits for a leader, and returns its name."""
        def terms():
            return {name: row["term"] for name, row in self.statuses().items() if row.get("role") == "leader"}

        leaders = wait_for("a leader", terms, 0.2)
        return max(leaders, key=leaders.get)

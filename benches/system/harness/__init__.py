"""What the system tests and the benchmarks share. benches/system/README.md shows how a script uses it."""
from .checks import Failure, expect, require
from .cluster import Cluster
from .ports import free_addresses, free_ports, is_listening
from .processes import Process, Processes, paused, spawn
from .script import CACHE, REPOSITORY, argument_parser, code_block, scratch_directory
from .waiting import TIMEOUT_S, poll, wait_for

__all__ = [
    "CACHE", "REPOSITORY", "TIMEOUT_S", "Cluster", "Failure", "Process", "Processes", "argument_parser", "code_block",
    "expect", "free_addresses", "free_ports", "is_listening", "paused", "poll", "require", "scratch_directory", "spawn",
    "wait_for",
]

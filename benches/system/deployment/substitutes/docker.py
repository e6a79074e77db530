#!/usr/bin/env python3
"""docker compose config|up|kill|down [SERVICE...]: Docker Compose renders the services, and they run as processes."""
import json, signal, subprocess, sys

import containers


def record(name):
    """The file with the definition and the address of a service that is up."""
    return containers.STATE / f"{name}.json"


def tcp_ports(service):
    return [port for port in service.get("ports", []) if port["protocol"] == "tcp"]


def down(name, service, stop_signal=signal.SIGTERM):
    containers.stop(name, stop_signal)
    for port in tcp_ports(service):
        containers.stop(f"port-{port['published']}")
    record(name).unlink(missing_ok=True)


def kill(name, service):
    down(name, service, signal.SIGKILL)


def up(name, service):
    if record(name).exists() and json.loads(record(name).read_text())["service"] == service:
        return
    down(name, service)
    address = containers.create_network()
    record(name).write_text(json.dumps({"service": service, "address": address}))
    records = containers.STATE.glob("*.json")
    containers.publish_names((json.loads(file.read_text())["address"], file.stem) for file in records)

    mounts = [(volume["source"], volume["target"], volume.get("read_only")) for volume in service["volumes"]]
    command = ["sequor", *service["command"]]
    containers.start(name, address, service["image"], command, service["environment"], mounts, service["user"])
    for port in tcp_ports(service):
        listener = f"TCP-LISTEN:{port['published']},bind={port['host_ip']},fork,reuseaddr,nodelay"
        containers.spawn(f"port-{port['published']}", ["socat", listener, f"TCP:{address}:{port['target']},nodelay"])


_, verb, *names = (argument for argument in sys.argv[1:] if argument != "--detach")
services = json.loads(subprocess.check_output(["docker-compose", "config", "--format", "json"]))["services"]
for name in names or services:
    {"config": print, "up": up, "kill": kill, "down": down}[verb](name, services[name])

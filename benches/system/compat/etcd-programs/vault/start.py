#!/usr/bin/env python3
"""Two Vault servers store their data and their HA lock in etcd. The active server must stay active through each fault.
It then stores a secret and is sealed. The standby must take over and find all secrets."""
import atexit, functools, json, os, subprocess, sys, urllib.request

import harness

wait_for = functools.partial(harness.wait_for, timeout_s=40)
token, secrets = "", []


def call(node, path, **body):
    data = json.dumps(body).encode() if body else None
    request = urllib.request.Request(f"http://{node}/v1/{path}", data, {"X-Vault-Token": token})
    with urllib.request.urlopen(request, timeout=40) as response:
        return json.loads(response.read() or "{}")


def serve(name):
    node, cluster = harness.free_addresses(2)
    endpoints = ",".join(f"http://{each}" for each in os.environ["ETCD_ENDPOINTS"].split(","))
    with open(f"{name}.json", "w") as file:
        json.dump({
            "storage": {"etcd": {"address": endpoints, "ha_enabled": "true"}},
            "listener": [{"tcp": {"address": node, "cluster_address": cluster, "tls_disable": True}}],
            "api_addr": f"http://{node}", "cluster_addr": f"https://{cluster}", "disable_mlock": True,
        }, file)
    server = subprocess.Popen(["./vault", "server", f"-config={name}.json"], stdin=subprocess.DEVNULL, stdout=2)
    atexit.register(server.terminate)
    wait_for("a server", lambda: call(node, "sys/seal-status"))
    return node


def is_active(node):
    """The health endpoint returns status 200 only on the active server."""
    return not call(node, "sys/health")["standby"]


def follows(node, leader):
    return call(node, "sys/leader")["leader_address"] == f"http://{leader}"


def join(node, leader):
    call(node, "sys/unseal", key=keys["keys"][0])
    wait_for("a standby", lambda: follows(node, leader))


active, standby = serve("one"), serve("two")
keys = call(active, "sys/init", secret_shares=1, secret_threshold=1)
token = keys["root_token"]
call(active, "sys/unseal", key=keys["keys"][0])
wait_for("an active server", lambda: is_active(active))
call(active, "sys/mounts/secret", type="kv")
join(standby, active)
for name in map(str.strip, sys.stdin):
    try:
        assert follows(active, active) and follows(standby, active), "the active server has lost its lock"
        call(active, f"secret/{name}", value=name)
        secrets.append(name)
        call(active, "sys/seal", now=True)
        active, standby = standby, active
        wait_for("the standby to take over", lambda: is_active(active))
        join(standby, active)
        assert call(active, "secret?list=true")["data"]["keys"] == sorted(secrets), "the list is wrong"
        assert all(call(active, f"secret/{each}")["data"]["value"] == each for each in secrets), "a secret is wrong"
        print("ok", flush=True)
    except (AssertionError, OSError, harness.Failure) as error:
        print(error, flush=True)

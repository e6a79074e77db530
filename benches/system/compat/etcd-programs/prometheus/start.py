#!/usr/bin/env -S python3 -u
"""Prometheus scrapes /metrics of all endpoints. In each round, a new scrape of each must report a leader."""
import json, os, signal, subprocess, sys, tempfile, time, urllib.parse, urllib.request

from harness import free_addresses, poll

ENDPOINTS = os.environ["ETCD_ENDPOINTS"].split(",")


def true_of_all(query):
    def instances():
        url = f"http://{address}/api/v1/query?query={urllib.parse.quote(query)}"
        with urllib.request.urlopen(url, timeout=5) as response:
            return {each["metric"]["instance"] for each in json.load(response)["data"]["result"]}

    return poll(lambda: instances() == set(ENDPOINTS), 40)


def one_round(started):
    if not true_of_all(f"up == 1 and timestamp(up) > {started}"):
        return "a target is down"
    if not true_of_all(f"etcd_server_has_leader == 1 and timestamp(etcd_server_has_leader) > {started}"):
        return "a target has no leader"
    return "ok"


signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
[address] = free_addresses(1)
with open("prometheus.yml", "w") as config:
    job = {"job_name": "etcd", "scrape_interval": "1s", "static_configs": [{"targets": ENDPOINTS}]}
    json.dump({"scrape_configs": [job]}, config)
with tempfile.TemporaryDirectory(dir=".") as data:
    options = ["--config.file=prometheus.yml", f"--storage.tsdb.path={data}", f"--web.listen-address={address}"]
    prometheus = subprocess.Popen(["prometheus", *options], stdin=subprocess.DEVNULL, stdout=sys.stderr)
    try:
        for _ in sys.stdin:
            print(one_round(time.time()))
    finally:
        prometheus.kill()
        prometheus.wait()

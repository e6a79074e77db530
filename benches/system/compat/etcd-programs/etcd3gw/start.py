#!venv/bin/python -u
"""etcd3gw (JSON API): put, replace, get and lease revocation in each round, with a watch and a lock held throughout."""
import contextlib, os, queue, sys, threading, time, traceback

import etcd3gw

KEY, LEASED, LOCK = "etcd3gw/key", "etcd3gw/leased", "etcd3gw"
host, port = os.environ["ETCD_ENDPOINTS"].split(",")[0].split(":")
etcd = etcd3gw.client(host, int(port), timeout=20)


def renew():
    while not time.sleep(2):
        with contextlib.suppress(Exception):
            lock.refresh()


def watch(**options):
    events, _ = etcd.watch(KEY, **options)
    threading.Thread(target=lambda: [seen.put(event["kv"]["value"]) for event in events], daemon=True).start()


def one_round(value):
    etcd.put(KEY, "draft")
    revision = int(etcd.get(KEY, metadata=True)[0][1]["mod_revision"])
    assert not etcd.replace(KEY, "other", "wrong") and etcd.replace(KEY, "draft", value), "a wrong txn"
    assert [found for found, _ in etcd.get_prefix("etcd3gw/")] == [value], "a wrong value"
    try:
        line, first = "ok", seen.get(timeout=5)
    except queue.Empty:
        # A watch receives nothing more after its connection breaks.
        watch(start_revision=revision)
        line, first = "ok, after a new watch", seen.get(timeout=20)
    assert [first, seen.get(timeout=20)] == [b"draft", value], "unexpected watch events"
    lease = etcd.lease(30)
    assert etcd.create(LEASED, "x", lease) and lease.keys() == [LEASED.encode()] and lease.ttl() > 0, "a wrong lease"
    assert lease.revoke() and not etcd.get(LEASED), "a key has outlived its lease"
    assert lock.is_acquired() and lock.refresh() > 0, "the lock is lost"
    assert not etcd.lock(LOCK, ttl=30).acquire(), "the lock was acquired twice"
    return line


seen, lock = queue.Queue(), etcd.lock(LOCK, ttl=30)
watch()
assert lock.acquire()
threading.Thread(target=renew, daemon=True).start()
for name in sys.stdin:
    try:
        print(one_round(name.strip().encode()))
    except Exception as error:
        traceback.print_exc()
        print(error if isinstance(error, AssertionError) else type(error).__name__)
os._exit(0)  # The library's threads would keep the process alive.

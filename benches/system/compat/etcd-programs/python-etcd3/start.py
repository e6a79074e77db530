#!venv/bin/python -u
"""python-etcd3: put, replace and get in each round, with a watch and a lock held throughout."""
import contextlib, os, queue, sys, threading, time, traceback

import etcd3

KEY, LOCK = "python-etcd3/key", "python-etcd3"
etcd = etcd3.client(*os.environ["ETCD_ENDPOINTS"].split(",")[0].split(":"), timeout=20)


def renew():
    while not time.sleep(2):
        with contextlib.suppress(Exception):
            lock.refresh()


def connected():
    with contextlib.suppress(etcd3.exceptions.ConnectionFailedError):
        return etcd.get(KEY)


def one_round(value):
    # The library neither retries calls nor resumes watches.
    while not connected():
        time.sleep(0.2)
    line = "ok"
    if not seen.empty():
        assert isinstance(seen.get(), Exception), "the watch delivered an unexpected message"
        etcd.add_watch_callback(KEY, seen.put)
        line = "ok, after a new watch"
    etcd.put(KEY, "draft")
    assert not etcd.replace(KEY, "other", "wrong") and etcd.replace(KEY, "draft", value), "a wrong txn"
    assert [found for found, _ in etcd.get_prefix("python-etcd3/")] == [value], "a wrong value"
    values = []
    while len(values) < 2:
        values += [event.value for event in seen.get(timeout=20).events]
    assert values == [b"draft", value], "unexpected watch events"
    assert lock.is_acquired() and lock.refresh()[0].TTL > 0, "the lock is lost"
    assert not etcd.lock(LOCK, ttl=30).acquire(timeout=1), "the lock was acquired twice"
    return line


seen, lock = queue.Queue(), etcd.lock(LOCK, ttl=30)
etcd.add_watch_callback(KEY, seen.put)
assert lock.acquire()
threading.Thread(target=renew, daemon=True).start()
for name in sys.stdin:
    try:
        print(one_round(name.strip().encode()))
    except Exception as error:
        traceback.print_exc()
        print(error if isinstance(error, AssertionError) else type(error).__name__)

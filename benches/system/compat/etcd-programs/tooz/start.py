#!venv/bin/python -u
"""tooz (JSON API): one member stays in a group and holds a lock throughout. Another joins and leaves in each round."""
import os, sys, traceback

from tooz import coordination

GROUP, LOCK = b"workers", b"tooz"
URL = "etcd3+http://" + os.environ["ETCD_ENDPOINTS"].split(",")[0]


def member(name):
    coordinator = coordination.get_coordinator(URL, name)
    coordinator.start(start_heart=True)
    return coordinator


def noticed():
    seen.clear()
    first.run_watchers()
    return [(type(event).__name__, event.member_id) for event in seen]


def one_round(name):
    second = member(name)
    second.join_group(GROUP).get()
    assert second.get_members(GROUP).get() == {b"first", name}, "wrong members"
    assert noticed() == [("MemberJoinedGroup", name)], "a new member is not noticed"
    first.update_capabilities(GROUP, {"round": name}).get()
    assert second.get_member_capabilities(GROUP, b"first").get() == {"round": name}, "wrong capabilities"
    assert not second.get_lock(LOCK).acquire(blocking=False), "the lock was acquired twice"
    second.leave_group(GROUP).get()
    assert noticed() == [("MemberLeftGroup", name)], "a member has left unnoticed"
    second.stop()
    return "ok"


first, seen = member(b"first"), []
first.create_group(GROUP).get()
first.join_group(GROUP).get()
first.watch_join_group(GROUP, seen.append)
first.watch_leave_group(GROUP, seen.append)
lock = first.get_lock(LOCK)
assert lock.acquire(blocking=False)
for name in sys.stdin:
    try:
        print(one_round(name.strip().encode()))
    except Exception as error:
        traceback.print_exc()
        print(error if isinstance(error, AssertionError) else type(error).__name__)

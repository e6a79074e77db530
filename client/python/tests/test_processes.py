"""Process lifecycle: forks, signals, pauses and exit."""

import signal

import pytest
from conftest import texts, wait_for

import pysequor as sequor


def test_exit_flushes_pending_records_and_releases_locks(start, client, name):
    start("""
        client.lock(name, ttl=3600)
        client.group(name, keys=name, ttl=3600)
        producer = client.producer(name)
        for number in range(20_000):
            producer.send(f"{number:01000}")
    """).end()
    assert list(map(int, texts(client, name))) == list(range(20_000))
    client.lock(name, wait=0)
    client.group(name, keys=name)


def test_unretrieved_write_error_causes_a_nonzero_exit_code(start):
    program = start("""
        first = client.producer(name)
        client.producer(name)
        first.send("fenced")
        print("the end")
    """)
    assert program.end(4) == ["the end"] and "without their errors being retrieved" in program.errors


def test_garbage_collected_client_flushes_and_leaks_no_thread(start, client, name):
    start("""
        for number in range(20):
            sequor.aio.Client().append(sequor.Record(str(number), key=name)).close()
        while len(os.listdir("/proc/self/task")) > 1:
            time.sleep(0.05)
    """).end()
    assert sorted(int(record.text) for record in client.tail(keys=name, follow=False)) == list(range(20))


def test_waiting_daemon_threads_exit_silently(start, name):
    start("""
        settings = client.follow(name)
        def read():
            while True:
                settings.get("mode")
                time.sleep(0)
        tail, group = client.tail(keys=name), client.group(name, keys=name)
        for work in read, settings.changed, lambda: list(tail), lambda: list(group):
            threading.Thread(target=work, daemon=True).start()
        client.end()
    """).end()


def test_forked_child_reconnects_while_parent_threads_make_calls(start, client, name):
    start("""
        settings, is_over = client.follow(f"{name}/"), False
        def call():
            while not is_over:
                client.get(name)
        threads = [threading.Thread(target=call) for _ in range(4)]
        for thread in threads:
            thread.start()
        for number in range(20):
            if (child := os.fork()) == 0:
                client.put(f"{name}/count", str(client.add(name)))
                while settings.get("count") != str(number + 1):
                    settings.changed()
                client.append(sequor.Record("child", key=name))
                sys.exit()
            assert os.waitpid(child, 0)[1] == 0
        is_over = True
    """).end()
    assert client.get(name).text == "20" and len(list(client.tail(keys=name, follow=False))) == 20


def test_forked_child_reads_no_stale_settings_and_retries_after_an_outage(start, single_broker):
    program = start(
        """
        client = sequor.Client(request_timeout=1)
        settings = client.follow("config/")
        print(client.put("config/mode", "new"))
        input()
        if os.fork() == 0:
            try:
                settings.copy()
            except sequor.ConnectError:
                print("unreachable")
            input()
            print(settings.copy())
            sys.exit()
        os.wait()
        os._exit(0)
        """,
        on=single_broker,
    )
    program.line()
    single_broker.kill(1)
    program.resume()
    assert program.line() == "unreachable"
    single_broker.restart(1)
    single_broker.leader()
    program.resume()
    assert program.line() == "{'mode': 'new'}"
    assert program.wait() == 0


def test_forked_child_cannot_use_or_close_the_parents_handles(start, client, name):
    printed = start("""
        with client.lock(name) as held, client.producer(name) as producer, client.group(name, keys=name) as group:
            if (child := os.fork()) == 0:
                for use in lambda: producer.send("child"), lambda: list(group), lambda: held.put(name, "child"):
                    try:
                        use()
                    except sequor.Forked:
                        print("forked", held.lost)
                sys.exit()
            assert os.waitpid(child, 0)[1] == 0
            held.put(name, "parent")
            producer.append("parent")
    """).end()
    assert printed == ["forked True"] * 3 and texts(client, name) == ["parent"]


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_client_can_be_passed_to_other_processes(start, client, name, method):
    start(f"""
        import multiprocessing
        def send(client):
            client.end()
            threading.Thread(target=send_late, args=[client]).start()
        def send_late(client):
            threading.main_thread().join()
            producer = client.producer(name)
            for number in range(5000):
                producer.send(str(number))
        if __name__ == "__main__":
            processes = multiprocessing.get_context({method!r})
            client.put(name, "value")
            with processes.Pool(2) as pool:
                assert [found.text for found in pool.map(client.get, [name] * 4)] == ["value"] * 4
            child = processes.Process(target=send, args=[client])
            child.start()
            child.join()
            sys.exit(child.exitcode)
    """).end()
    assert len(texts(client, name)) == 5000


def test_ctrl_c_interrupts_a_lock_wait_and_leaves_the_queue(start, client, cluster, name):
    with client.lock(name):
        program = start("""
            try:
                client.lock(name, ttl=3599)
            except KeyboardInterrupt as kept_as_in_a_notebook:
                print("interrupted")
                input()
        """)
        # A waiter holds its queue position with a short lease.
        wait_for(lambda: '"ttl_ms":3000,' in cluster.run("lease", "list", "--all", "-o", "json"))
        program.send_signal(signal.SIGINT)
        assert program.line() == "interrupted"
    client.lock(name, wait=30)
    program.resume()
    program.end()


def test_append_interrupted_by_a_signal_is_still_written(start, single_broker):
    program = start(
        """
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        print(client.append("first"))
        input()
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.3)
            client.append("interrupted")
        except KeyboardInterrupt:
            print("interrupted")
        """,
        on=single_broker,
    )
    assert program.line() == "0"
    single_broker.freeze(1)
    program.resume()
    assert program.line() == "interrupted"
    single_broker.thaw(1)
    program.end()
    assert texts(single_broker.client(), None) == ["first", "interrupted"]


def test_no_sigterm_handler_is_installed_and_sys_exit_releases_the_lock(start, client, name):
    program = start("""
        with client.lock(name, ttl=3600) as held:
            assert signal.signal(signal.SIGTERM, lambda *_: sys.exit(143)) == signal.SIG_DFL
            print("held")
            held.wait_lost()
    """)
    assert program.line() == "held"
    program.terminate()
    program.end(143)
    client.lock(name, wait=0)


def test_lease_is_renewed_while_native_code_holds_the_gil(start):
    start("""
        import ctypes
        with client.lock(name, ttl=2):
            ctypes.PyDLL(None).sleep(3)
    """).end()


def test_paused_holder_is_fenced_and_its_block_raises_lock_lost(start, client, name):
    program = start("""
        try:
            with client.lock(name, ttl=1, fence=name) as held:
                print("held")
                input()
                print(held.wait_lost())
                try:
                    held.put(name, "old")
                except sequor.LockLost:
                    print("rejected")
        except sequor.LockLost:
            print("lost")
    """)
    assert program.line() == "held"
    program.send_signal(signal.SIGSTOP)
    with client.lock(name, fence=name) as held:
        held.put(name, "new")
        program.resume()
        program.send_signal(signal.SIGCONT)
        assert program.end() == ["True", "rejected", "lost"]
    assert client.get(name).text == "new"


def test_outcome_of_once_is_unknown_when_its_process_dies(start, client, name):
    start("client.once(name, lambda: os.kill(os.getpid(), signal.SIGKILL), ttl=1, arguments=())").end(-signal.SIGKILL)
    with pytest.raises(sequor.UnknownOutcome, match="program_0.py"):
        client.once(name, lambda: 1, arguments=())
    assert client.once(name, lambda: 1, arguments=(), retry_on="any").result == 1


def test_paused_once_worker_gets_lock_lost_and_has_the_lower_fencing_token(start, client, name):
    program = start("client.once(name, lambda: (print(sequor.token()), input()), ttl=1, arguments=())")
    first = int(program.line())
    program.send_signal(signal.SIGSTOP)
    assert client.once(name, lambda: sequor.token(), arguments=(), check=lambda: False, grace=0).result > first
    program.resume()
    program.send_signal(signal.SIGCONT)
    program.end(1)
    assert "LockLost" in program.errors and "took effect twice" in program.errors


def test_logging_handler_can_call_the_client(start):
    printed = start("""
        import logging
        logged = threading.Event()
        class Calling(logging.Handler):
            def emit(self, line):
                if not logged.is_set():
                    print(line.getMessage().split()[0], client.get(name))
                    logged.set()
        logging.basicConfig(level=logging.DEBUG, handlers=[Calling()])
        client.end()
        logged.wait()
    """).end()
    assert printed == ["connected None"]

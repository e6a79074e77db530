#!/usr/bin/env python3
"""Tests a macOS build of `sequor` with all features, or a Linux build with `--cfg sequor_portable`.

    benches/system/portable.py target/debug

The tests in tools/tests need Linux. This script uses only what both systems have.
"""
import contextlib, json, os, pathlib, re, resource, signal, sqlite3, subprocess, sys, tempfile, urllib.request

from harness import TIMEOUT_S, free_ports, is_listening, require, wait_for

SEQUOR = os.path.abspath(os.path.join(sys.argv[1], "sequor"))
# The default soft limit of macOS.
OPEN_FILES = 256
RECORDS = "".join(f"{number:01000}\n" for number in range(20_000))
LINUX_ONLY = [
    "lock name -- touch started",
    "elect name -- touch started",
    "once name -- touch started",
    "instance name --version 1 -- touch started",
    "consumer run name -- touch started",
    "rotate name app.log -- touch started",
    "run job.toml",
    "cron run --allow-any",
]


def sequor(arguments, stdin="", code=0):
    result = subprocess.run([SEQUOR, *arguments.split()], input=stdin, capture_output=True, text=True,
                            timeout=TIMEOUT_S)
    require(result.returncode == code, f"`sequor {arguments}` exited with {result.returncode}: {result.stderr}")
    return result


@contextlib.contextmanager
def running(*command):
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def check_rejections():
    """There is no cluster yet, so a command that tried to connect first would fail with another message."""
    for command in LINUX_ONLY:
        message = sequor(command, code=1).stderr
        require("needs Linux" in message and not os.listdir(), f"`sequor {command}` was not rejected: {message}")


def check_migration():
    os.mkdir("migrations")
    pathlib.Path("migrations/.DS_Store").write_bytes(b"\xff")
    pathlib.Path("migrations/1_orders.sql").write_text("CREATE TABLE orders (id int); INSERT INTO orders VALUES (7);")
    for _ in range(2):
        sequor("migrate up migrations --name shop --database sqlite:shop.db")
    rows = sqlite3.connect("shop.db").execute("SELECT id FROM orders").fetchall()
    require(rows == [(7,)], f"the migration wrote {rows}")


def check_closed_pipe():
    with running(SEQUOR, "tail", "--follow", "-n", "1") as tail:
        require(tail.stdout.readline(), "`tail` printed nothing")
        tail.stdout.close()
        require(tail.wait(TIMEOUT_S) == 0, "`tail` failed when its reader left")


def check_control_socket(port):
    origin = f"http://127.0.0.1:{port}"
    request = urllib.request.Request(f"{origin}/page/press", b'{"press": "look"}', {"Origin": origin})
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        require("panel" in json.load(response), "the gateway did not reach `dev`")


def allocate_id():
    return int(re.search(r"\d+", sequor("ids allocate order").stdout)[0])


def check_dev_cluster():
    gateway_port, kafka_port, broker_port, _, _ = free_ports(5)
    os.environ.update(SEQUOR_GATEWAY_LISTEN=f"127.0.0.1:{gateway_port}", SEQUOR_KAFKA_LISTEN=f"127.0.0.1:{kafka_port}")
    with running("nohup", SEQUOR, "dev", "--listen", f"127.0.0.1:{broker_port}", "--output", "json") as dev:
        require(dev.stdout.readline(), "`dev` did not start")
        dev.send_signal(signal.SIGHUP)
        sequor("append --producer numbers --topic numbers", RECORDS)
        first_id = allocate_id()
        check_closed_pipe()
        check_migration()
        check_control_socket(gateway_port)
        with running(SEQUOR, "lock", "name") as holder:
            require(holder.stdout.readline(), "`lock` without a command printed no fencing token")
        require(dev.poll() is None, "`dev` did not ignore SIGHUP under nohup")
    wait_for("the gateway of the killed `dev` to exit", lambda: not is_listening(f"127.0.0.1:{gateway_port}"))

    # The Finder leaves this file in the directories that it shows.
    for directory, _, _ in os.walk("sequor-dev"):
        pathlib.Path(directory, ".DS_Store").write_bytes(b"\xff")
    with running(SEQUOR, "dev", "--output", "json") as dev:
        require(dev.stdout.readline(), "`dev` did not restart")
        sequor("append --producer numbers --topic numbers", RECORDS)
        stored = sequor("tail --topic numbers --from 0").stdout
        require(stored == RECORDS, "the log differs from the input")
        require(allocate_id() > first_id, "an ID was allocated twice")
        sequor("backup backup.sequor")
        sequor("dev --stop")


def main():
    for name in [name for name in os.environ if name.startswith("SEQUOR_")]:
        del os.environ[name]
    resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))

    # The name alone is too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory(prefix="sequor-" + "x" * 110) as directory:
        os.chdir(directory)
        os.environ["XDG_CONFIG_HOME"] = directory
        check_rejections()
        check_dev_cluster()
        sequor("quickstart")
        print(sequor("bench --batch 1,100 --rtt 0,5ms --seconds 1").stdout)


if __name__ == "__main__":
    main()

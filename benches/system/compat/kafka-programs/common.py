"""Installs Kafka's jars and manages processes, for the scripts here and `benches/perf/kafka-gateway.py`.

Requires Java 17 and Maven.
"""
import contextlib, filecmp, glob, os, shutil, socket, subprocess, time

HERE = os.path.dirname(os.path.realpath(__file__))
CACHE = os.path.join(os.environ.get("XDG_CACHE_HOME", os.path.expanduser("~/.cache")), "sequor-peers")
JARS = os.path.join(os.environ.get("SEQUOR_PEERS", CACHE), "kafka-programs")
TOOLS = "org.apache.kafka.tools"
TIMEOUT_S = 180


class Failed(Exception):
    pass


def maven(goal, directory, *arguments, pom="pom.xml"):
    goal = f"org.apache.maven.plugins:maven-dependency-plugin:2.8:{goal}"
    subprocess.run(["mvn", "-q", "-B", "-f", f"{HERE}/{pom}", goal, f"-DoutputDirectory={directory}", *arguments],
                   check=True, stdout=2)


def install():
    if not (os.path.exists(f"{JARS}/pom.xml") and filecmp.cmp(f"{HERE}/pom.xml", f"{JARS}/pom.xml")):
        shutil.rmtree(JARS, ignore_errors=True)
        maven("copy-dependencies", JARS)
        # Maven Central has no connect-file 4.4.0. That of 4.3.0 needs a class that kafka-clients 4.4.0 has moved.
        for artifact in "connect-file", "kafka-clients":
            maven("copy", f"{JARS}/plugins/file", f"-Dartifact=org.apache.kafka:{artifact}:4.3.0")
        shutil.copy(f"{HERE}/pom.xml", JARS)


def version(artifact):
    return glob.glob(f"{JARS}/{artifact}-[0-9]*.jar")[0].removesuffix(".jar").rpartition("-")[2]


def java(*arguments):
    logging = ["defaultLogLevel=warn", "showDateTime=true", "dateTimeFormat=HH:mm:ss.SSS"]
    return ["java", "-cp", f"{JARS}/*", *(f"-Dorg.slf4j.simpleLogger.{each}" for each in logging), *arguments]


def small_java(*arguments):
    return java("-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", *arguments)


def free_addresses(count, kind=socket.SOCK_STREAM):
    sockets = [socket.socket(type=kind) for _ in range(count)]
    for each in sockets:
        each.bind(("127.0.0.1", 0))
    addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    for each in sockets:
        each.close()
    return addresses


def wait_for(what, condition, interval_s=0.2):
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if found := condition():
                return found
        time.sleep(interval_s)
    raise Failed(f"timed out waiting for {what}")


def wait_for_listener(address):
    wait_for(address, lambda: socket.create_connection(address.split(":")).close() or True)


def expect(what, actual, expected):
    if actual != expected:
        raise Failed(f"{what}: expected {expected!r:.300}, got {actual!r:.300}")


class Processes:
    """Runs commands in one directory. Each named process writes NAME.out and NAME.log, and is killed on exit."""

    def __init__(self, directory):
        os.makedirs(directory)
        self.directory, self.running = directory, {}

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill(*reversed(self.running))

    def start(self, name, command):
        with open(f"{self.directory}/{name}.out", "w") as out, open(f"{self.directory}/{name}.log", "a") as log:
            self.running[name] = subprocess.Popen(command, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=out,
                                                  stderr=log)

    def kill(self, *names):
        for process in [self.running.pop(name) for name in names]:
            process.kill()
            process.wait()

    def run(self, command, lines=(), check=True):
        """Runs a command to its end with `lines` as its input, and returns its output."""
        with open(f"{self.directory}/commands.log", "a", buffering=1) as log:
            print("$", *command, file=log)
            done = subprocess.run(command, cwd=self.directory, input="".join(f"{line}\n" for line in lines), text=True,
                                  stdout=subprocess.PIPE, stderr=log, timeout=TIMEOUT_S)
            log.write(done.stdout[-2000:])
        if check:
            expect(f"exit status of `... {' '.join(command[-6:])}`", done.returncode, 0)
        return done.stdout

    def lines(self, file):
        """Returns the complete lines of a file."""
        with open(f"{self.directory}/{file}") as opened:
            return opened.read().split("\n")[:-1]

    def append(self, file, lines):
        with open(f"{self.directory}/{file}", "a") as opened:
            opened.writelines(f"{line}\n" for line in lines)
        return file


def start_sequor(processes, programs):
    """Starts three brokers and a gateway. Returns the gateway's Kafka address, and the context file."""
    sequor, context = f"{programs}/sequor", f"{processes.directory}/cluster/context.toml"
    processes.run([sequor, "certs", "init", "cluster", "--listen", ",".join(free_addresses(3, socket.SOCK_DGRAM))])
    for number in 1, 2, 3:
        processes.start(f"broker-{number}", [sequor, "serve", "--config", f"cluster/broker-{number}.toml"])
    processes.run([sequor, "--context", context, "topic", "list"])
    http, kafka = free_addresses(2)
    processes.start("gateway", [sequor, "gateway", "--context", context, "--listen", http, "--kafka-listen", kafka])
    wait_for_listener(kafka)
    return kafka, context

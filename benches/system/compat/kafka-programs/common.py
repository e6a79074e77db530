"""Installs Kafka's jars and manages processes, for the scripts here and in `benches/perf`.

Requires Java 17 and Maven.
"""
import argparse, contextlib, filecmp, glob, json, os, shutil, socket, subprocess, sys, tempfile, time, urllib.request

HERE = os.path.dirname(os.path.realpath(__file__))
CACHE = os.path.join(os.environ.get("XDG_CACHE_HOME", os.path.expanduser("~/.cache")), "sequor-peers")
JARS = os.path.join(os.environ.get("SEQUOR_PEERS", CACHE), "kafka-programs")
TOOLS = "org.apache.kafka.tools"
CONFLUENT_KAFKA = "2.16.2"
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


def install_jars(name):
    """Downloads the jars that NAME-pom.xml lists, and returns their directory."""
    directory = f"{os.path.dirname(JARS)}/kafka-{name}"
    pom = f"{name}-pom.xml"
    if not (os.path.exists(f"{directory}/{pom}") and filecmp.cmp(f"{HERE}/{pom}", f"{directory}/{pom}")):
        shutil.rmtree(directory, ignore_errors=True)
        maven("copy-dependencies", directory, pom=pom)
        shutil.copy(f"{HERE}/{pom}", directory)
    return directory


def install_confluent_kafka():
    """Makes `confluent_kafka` importable. Requires python3-venv."""
    directory = f"{os.path.dirname(JARS)}/confluent-kafka-{CONFLUENT_KAFKA}-{sys.implementation.cache_tag}"
    if not os.path.exists(directory):
        with tempfile.TemporaryDirectory() as venv:
            subprocess.run([sys.executable, "-m", "venv", venv], check=True)
            subprocess.run([f"{venv}/bin/pip", "-q", "install", "--disable-pip-version-check", "-t", directory,
                            f"confluent-kafka=={CONFLUENT_KAFKA}"], check=True)
    sys.path.insert(0, directory)


def version(artifact, directory=JARS):
    return glob.glob(f"{directory}/{artifact}-[0-9]*.jar")[0].removesuffix(".jar").rpartition("-")[2]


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


def start_connect_worker(processes, worker, settings):
    """Starts a distributed worker of Kafka Connect. `worker` is its name and the address of its REST API."""
    converter = "org.apache.kafka.connect.storage.StringConverter"
    file = processes.append(f"{worker}.properties", [
        "group.id=connect", f"listeners=http://{worker}", f"key.converter={converter}", f"value.converter={converter}",
        "plugin.discovery=service_load", f"plugin.path={JARS}/plugins", "scheduled.rebalance.max.delay.ms=0",
        *(f"{kind}.storage.topic=connect-{kind}" for kind in ["config", "offset", "status"]), *settings,
    ])
    processes.start(worker, small_java("org.apache.kafka.connect.cli.ConnectDistributed", file))


def rest(address, path, body=None):
    """Sends a GET request, or a PUT request if there is a body. Returns the parsed response."""
    request = urllib.request.Request(f"http://{address}/{path}", body and json.dumps(body).encode(),
                                     {"content-type": "application/json"}, method="PUT" if body else "GET")
    with urllib.request.urlopen(request, timeout=30) as response:
        return json.load(response)


def parse_options(description, scenarios):
    options = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--keep", action="store_true", help="keep the logs, even if all scenarios pass")
    options.add_argument("programs", type=os.path.realpath)
    options.add_argument("names", nargs="*", help=", ".join(scenarios))
    options = options.parse_args()
    if unknown := set(options.names) - set(scenarios):
        sys.exit(f"unknown scenarios: {', '.join(unknown)}")
    return options


def run_scenarios(options, scenarios, run):
    """Calls `run(scenario, directory, programs)` for each selected scenario, prints a table, and exits."""
    print("| name | scenario | result | seconds |\n|---|---|---|--:|", flush=True)
    directory = tempfile.mkdtemp(prefix="kafka-programs-")
    failed = False
    for name in options.names or scenarios:
        started = time.monotonic()
        try:
            summary = run(scenarios[name], f"{directory}/{name}", options.programs)
            result = f"ok: {summary}" if summary else "ok"
        except (Failed, subprocess.TimeoutExpired) as failure:
            failed = True
            result = f"FAILED: {failure}"
        shutil.rmtree(f"{directory}/{name}/cluster")
        print(f"| {name} | {scenarios[name].__doc__} | {result} | {time.monotonic() - started:.0f} |", flush=True)
    if failed or options.keep:
        print(f"the logs are in {directory}", file=sys.stderr)
    else:
        shutil.rmtree(directory)
    sys.exit(failed)

"""Starts, observes and stops processes."""
import concurrent.futures, contextlib, os, re, signal, subprocess, sys, threading, time
from pathlib import Path

from .checks import Failure, require
from .waiting import TIMEOUT_S


def clean_environment():
    """Returns the environment without the user's settings of sequor, except those for debugging."""
    return {name: value for name, value in os.environ.items()
            if not name.startswith("SEQUOR_") or name in ("SEQUOR_LOG", "SEQUOR_BUG")}


def exit_if_static(program):
    """Exits if a program ignores LD_PRELOAD, so that a test would silently omit some faults."""
    if "libc.so" not in subprocess.run(["ldd", program], capture_output=True, text=True).stdout:
        sys.exit(f"{program} is not a dynamically linked program, which this test needs: use the one of `just build`")


def run(command, check=True, **options):
    """Runs a command to its end, and returns its output. The options are those of `subprocess.run`."""
    words = [*map(str, command)]
    defaults = {"input": "", "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "timeout": TIMEOUT_S}
    done = subprocess.run(words, **defaults | options)
    output = "".join(str(stream[-2000:]) for stream in (done.stdout, done.stderr) if stream).strip()
    require(done.returncode == 0 or not check, f"`{' '.join(words)}` exited with code {done.returncode}: {output}")
    return done.stdout


def spawn(function, *arguments):
    """Calls a function in a thread that does not keep the script alive."""
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


@contextlib.contextmanager
def repeating(function, interval_s):
    """Calls a function in another thread, once in each `interval_s`."""
    stopped = threading.Event()

    def repeat():
        while not stopped.wait(interval_s):
            function()

    with concurrent.futures.ThreadPoolExecutor() as pool:
        thread = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
            thread.result()


@contextlib.contextmanager
def paused(*processes):
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


class Process(subprocess.Popen):
    """A process that appends its output to the file `log`. The options are those of `subprocess.Popen`."""

    def __init__(self, command, log, **options):
        self.log = Path(log)
        with open(log, "ab") as file:
            streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            super().__init__([*map(str, command)], **streams | options)

    def stop(self):
        self.kill()
        self.wait()

    def lines(self):
        """Returns the complete lines of output of a process from `Processes.start`."""
        return self.log.with_suffix(".out").read_text().split("\n")[:-1]

    def describe_exit(self):
        last_lines = " ".join(self.log.read_text(errors="replace").splitlines()[-3:])
        return f"{self.log.stem} exited with code {self.returncode}: {last_lines[-1000:]}"

    def failure(self, timeout_s=TIMEOUT_S):
        """Waits for the process. Returns None if it succeeds in time, and otherwise what happened."""
        try:
            return self.describe_exit() if self.wait(timeout_s) else None
        except subprocess.TimeoutExpired:
            self.stop()
            return f"killed after a timeout: {self.describe_exit()}"

    def require_success(self):
        failure = self.failure()
        require(not failure, failure)

    def require_running(self):
        if self.poll() is not None:
            raise Failure(self.describe_exit())

    def counter(self, file, name):
        """Returns a number from a file in /proc/PID."""
        return int(re.search(rf"(?m)^{name}:\s*(\d+)", Path(f"/proc/{self.pid}/{file}").read_text())[1])

    def anonymous_mib(self):
        return self.counter("status", "RssAnon") / 1024

    def cpu_seconds(self):
        # The CPU clock of a process is exact, and includes the threads that have ended (clock_getcpuclockid(3)).
        return time.clock_gettime(~self.pid << 3 | 2)


class Processes:
    """Named processes in one directory. A `with` statement calls `set_up`, and kills them at its end."""

    def __init__(self, directory):
        self.directory = Path(directory).resolve()
        self.directory.mkdir(parents=True, exist_ok=True)
        self.environment = clean_environment()
        self.running = {}
        self.commands = {}

    def set_up(self):
        """Starts the servers of a subclass."""

    def __enter__(self):
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.set_up()
            on_failure.pop_all()
        return self

    def __exit__(self, *_):
        self.kill(*reversed(self.running))

    def start(self, name, command, **options):
        """Starts a process, which overwrites NAME.out with its output, and appends its errors to NAME.log."""
        self.commands[name] = command, options
        with open(self.directory / f"{name}.out", "w") as output:
            defaults = {"cwd": self.directory, "env": self.environment, "stdout": output}
            self.running[name] = Process(command, self.directory / f"{name}.log", **defaults | options)
        return self.running[name]

    def kill(self, *names):
        for name in names:
            self.running.pop(name).stop()

    def restart(self, *names):
        """Starts processes again, after killing those of them that still run."""
        self.kill(*self.running.keys() & names)
        for name in names:
            command, options = self.commands[name]
            self.start(name, command, **options)

    def require_running(self):
        for process in self.running.values():
            process.require_running()

    def run(self, command, lines=(), **options):
        """Runs a command to its end with `lines` as its input, and returns its output."""
        defaults = {"cwd": self.directory, "env": self.environment, "input": "".join(f"{line}\n" for line in lines)}
        return run(command, **defaults | options)

    def lines(self, file):
        """Returns the complete lines of a file."""
        return (self.directory / file).read_text().split("\n")[:-1]

    def append(self, file, lines):
        with open(self.directory / file, "a") as opened:
            opened.writelines(f"{line}\n" for line in lines)
        return file

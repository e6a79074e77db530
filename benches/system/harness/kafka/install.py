"""Installs Kafka's jars and Python clients. Requires Java 17, Maven and python3-venv."""
import filecmp, shutil, subprocess, sys, tempfile

from ..script import CACHE, REPOSITORY

POMS = REPOSITORY / "benches/system/compat/kafka-programs"
JARS = CACHE / "kafka-programs"


def _download(pom, directory, plugins=()):
    def maven(goal, target, *flags):
        goal = f"org.apache.maven.plugins:maven-dependency-plugin:2.8:{goal}"
        subprocess.run(["mvn", "-q", "-B", "-f", POMS / pom, goal, f"-DoutputDirectory={target}", *flags],
                       check=True, stdout=sys.stderr)

    if not ((directory / pom).exists() and filecmp.cmp(POMS / pom, directory / pom)):
        shutil.rmtree(directory, ignore_errors=True)
        maven("copy-dependencies", directory)
        for artifact in plugins:
            maven("copy", directory / "plugins/file", f"-Dartifact=org.apache.kafka:{artifact}")
        shutil.copy(POMS / pom, directory)
    return directory


def install_kafka():
    # Maven Central has no connect-file 4.4.0. That of 4.3.0 needs a class that kafka-clients 4.4.0 has moved.
    _download("pom.xml", JARS, ["connect-file:4.3.0", "kafka-clients:4.3.0"])


def install_jars(name):
    """Downloads the jars that NAME-pom.xml lists, and returns their directory."""
    return _download(f"{name}-pom.xml", CACHE / f"kafka-{name}")


def version(artifact, directory=JARS):
    return next(directory.glob(f"{artifact}-[0-9]*.jar")).stem.rpartition("-")[2]


def install_packages(*requirements):
    """Makes packages from PyPI importable, and returns their directory."""
    directory = CACHE / "-".join([*requirements, sys.implementation.cache_tag]).replace("==", "-")
    if not directory.exists():
        with tempfile.TemporaryDirectory() as venv:
            subprocess.run([sys.executable, "-m", "venv", venv], check=True)
            subprocess.run([f"{venv}/bin/pip", "-q", "install", "--disable-pip-version-check", "-t", directory,
                            *requirements], check=True)
    sys.path.insert(0, str(directory))
    return directory


def install_confluent_kafka():
    install_packages("confluent-kafka==2.16.2")

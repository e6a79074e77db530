"""Takes the place of the scheduler, the kubelet, the storage driver and DNS, for the fields that the chart uses."""
import base64, os, re, time, urllib.error

import containers
from control_plane import api, responds

# A file system of the requested size for each claim, named after its UID.
VOLUMES = containers.STATE / "volumes"
RESTART_DELAY_S = 3


class MissingObject(Exception):
    """A pod cannot start, because a secret or a claim does not exist."""


def list_by_name(resource):
    return {item["metadata"]["name"]: item for item in api(resource)["items"]}


def expand(text, environment):
    return re.sub(r"\$\((\w+)\)", lambda found: environment.get(found[1], found[0]), text)


def mount_claim(name, group):
    claim = list_by_name("persistentvolumeclaims").get(name)
    if not claim or "deletionTimestamp" in claim["metadata"]:
        raise MissingObject
    path = VOLUMES / claim["metadata"]["uid"]
    if not path.exists():
        size = claim["spec"]["resources"]["requests"]["storage"].removesuffix("i")
        containers.shell(f"""mkdir -p {path}
            mount -t tmpfs -o size={size},gid={group},mode=2775 volume {path}
            mkdir -m 700 {path}/lost+found""")
    return path


def write_secrets(volume, path, group):
    """Writes the files of a `secret` or `projected` volume."""
    secrets = list_by_name("secrets")
    path.mkdir(parents=True)
    for source in [source["secret"] for source in volume.get("sources", [])] or [volume]:
        secret = secrets.get(source.get("name") or source["secretName"])
        if not secret and source.get("optional"):
            continue
        if not secret:
            raise MissingObject
        for item in source.get("items") or [{"key": key, "path": key} for key in secret["data"]]:
            file = path / item["path"]
            file.parent.mkdir(exist_ok=True)
            file.write_bytes(base64.b64decode(secret["data"][item["key"]]))
            file.chmod(volume["defaultMode"])
            os.chown(file, 0, group)
    return path


class Pod:
    def __init__(self, pod):
        self.metadata = pod["metadata"]
        self.name = self.metadata["name"]
        self.spec = pod["spec"]
        self.address = containers.create_network()
        self.processes = {}
        self.next_start = 0
        self.status = None
        self.is_ready = False
        api(f"pods/{self.name}/binding", "POST", {"metadata": {"name": self.name}, "target": {"name": "node"}})

    def volume_path(self, name):
        volume = next(volume for volume in self.spec["volumes"] if volume["name"] == name)
        group = self.spec["securityContext"]["fsGroup"]
        if claim := volume.get("persistentVolumeClaim"):
            return mount_claim(claim["claimName"], group)
        path = containers.STATE / "secrets" / str(time.monotonic_ns())
        return write_secrets(volume.get("secret") or volume["projected"], path, group)

    def start(self, container):
        environment = {}
        for variable in container.get("env", []):
            if source := variable.get("valueFrom"):
                value = self.metadata[source["fieldRef"]["fieldPath"].removeprefix("metadata.")]
            else:
                value = expand(variable["value"], environment)
            environment[variable["name"]] = value
        mounts = [(self.volume_path(mount["name"]) / expand(mount.get("subPathExpr", ""), environment),
                   mount["mountPath"], mount.get("readOnly")) for mount in container["volumeMounts"]]
        words = container.get("command", ["sequor"]) + container.get("args", [])
        command = [expand(word, environment) for word in words]
        user = "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        name = f"{self.name}.{container['name']}"
        return containers.start(name, self.address, container["image"], command, environment, mounts, user)

    def is_running(self, container):
        process = self.processes.get(container["name"])
        return process is not None and process.poll() is None

    def passes_probe(self, container):
        if "readinessProbe" not in container:
            # The process changes its user when its mounts are complete.
            return os.stat(f"/proc/{self.processes[container['name']].pid}").st_uid != 0
        probe = container["readinessProbe"]["httpGet"]
        port = next(port["containerPort"] for port in container["ports"] if port["name"] == probe["port"])
        return responds(f"{probe['scheme']}://{self.address}:{port}{probe['path']}")

    def sync(self):
        stopped = [container for container in self.spec["containers"] if not self.is_running(container)]
        phase = "Running"
        if stopped and self.processes and self.spec["restartPolicy"] == "Never":
            phase = "Failure" if any(process.returncode for process in self.processes.values()) else "Succeeded"
        elif stopped and time.monotonic() > self.next_start:
            self.next_start = time.monotonic() + RESTART_DELAY_S
            for container in stopped:
                self.processes[container["name"]] = self.start(container)

        self.is_ready = not stopped and all(map(self.passes_probe, self.spec["containers"]))
        status = {"phase": phase, "conditions": [{"type": "Ready", "status": str(self.is_ready)}]}
        if status != self.status:
            api(f"pods/{self.name}/status", "PATCH", {"status": status})
            self.status = status

    def stop(self):
        for container in self.processes:
            containers.stop(f"{self.name}.{container}")

    def host_names(self, services):
        """Returns the names that the pod's headless service gives it."""
        name = self.spec.get("subdomain")
        service = services.get(name, {}).get("spec")
        is_selected = service and service["selector"].items() <= self.metadata["labels"].items()
        if not is_selected or not (self.is_ready or service.get("publishNotReadyAddresses")):
            return []
        return [host + domain for host in (name, f"{self.spec['hostname']}.{name}") for domain in ("", ".default.svc")]


class Kubelet:
    def __init__(self):
        self.pods = {}

    def sync_pod(self, pod):
        uid = pod["metadata"]["uid"]
        if "deletionTimestamp" in pod["metadata"]:
            if uid in self.pods:
                self.pods.pop(uid).stop()
            api(f"pods/{pod['metadata']['name']}", "DELETE", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
            return
        if uid not in self.pods:
            self.pods[uid] = Pod(pod)
        self.pods[uid].sync()

    def sync(self):
        for pod in api("pods")["items"]:
            try:
                self.sync_pod(pod)
            except MissingObject:
                pass
            except urllib.error.HTTPError as error:
                # The pod was deleted or replaced after it was listed.
                if error.code not in (404, 409):
                    raise
        services = list_by_name("services")
        names = [(pod.address, name) for pod in self.pods.values() for name in pod.host_names(services)]
        containers.publish_names(names)

#!/usr/bin/env python3
"""Writes a container image that contains only static binaries.

    tools/package/image.py --version 0.1.0 --arch x86_64 --revision COMMIT --output image.tar sequor LICENSES

The archive is an OCI layout with an additional legacy `manifest.json`, so `docker load`, `podman load`, `skopeo` and
`ctr images import` all accept it.

    oci-layout, index.json      entry point of an OCI image
    manifest.json               entry point of a `docker save` archive
    blobs/sha256/HASH           the layer (uncompressed), the configuration, the manifest

The output is reproducible: all timestamps are SOURCE_DATE_EPOCH.
"""

import argparse
import datetime
import hashlib
import io
import json
import os
import pathlib
import tarfile

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}
# A numeric UID lets Kubernetes verify `runAsNonRoot`.
USER = 10001


def add(archive, name, content=None, mode=0o644, owner=0):
    """Adds a file, or a directory if `content` is None."""
    info = tarfile.TarInfo(name)
    info.type = tarfile.DIRTYPE if content is None else tarfile.REGTYPE
    info.mode, info.mtime, info.uid, info.gid = mode, EPOCH, owner, owner
    info.size = len(content or b"")
    archive.addfile(info, io.BytesIO(content or b""))


def archive(fill):
    """Returns the bytes of a tar archive that `fill` populates."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.USTAR_FORMAT) as opened:
        fill(opened)
    return buffer.getvalue()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--version", required=True)
    parser.add_argument("--arch", required=True, choices=ARCHITECTURES)
    parser.add_argument("--revision", required=True)
    parser.add_argument("--output", required=True, type=pathlib.Path)
    parser.add_argument("files", nargs="+", type=pathlib.Path, help="executables and accompanying documents")
    args = parser.parse_args()

    def fill(layer):
        for directory in ["etc/", "usr/", "usr/bin/", "usr/share/", "usr/share/doc/", "var/", "var/lib/"]:
            add(layer, directory, mode=0o755)
        # A new volume that is mounted here inherits this owner.
        add(layer, "var/lib/sequor/", mode=0o750, owner=USER)
        # For temporary files.
        add(layer, "tmp/", mode=0o1777)
        add(layer, "etc/passwd", f"root:x:0:0::/:\nsequor:x:{USER}:{USER}::/var/lib/sequor:\n".encode())
        add(layer, "etc/group", f"root:x:0:\nsequor:x:{USER}:\n".encode())
        for file in sorted(args.files, key=lambda file: file.name):
            is_program = os.access(file, os.X_OK)
            destination = "usr/bin" if is_program else "usr/share/doc"
            add(layer, f"{destination}/{file.name}", file.read_bytes(), 0o755 if is_program else 0o644)

    blobs = {}

    def blob(content, kind):
        digest = hashlib.sha256(content).hexdigest()
        blobs[digest] = content
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(content)}

    def encoded(value):
        return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()

    layer = blob(archive(fill), "layer.v1.tar")
    created = datetime.datetime.fromtimestamp(EPOCH, datetime.timezone.utc).strftime("%Y-%m-%dT%H:%M:%SZ")
    labels = {
        "org.opencontainers.image.title": "sequor",
        "org.opencontainers.image.description": "A Kafka-style replicated log for exactly-once sequencing",
        "org.opencontainers.image.version": args.version,
        "org.opencontainers.image.revision": args.revision,
        "org.opencontainers.image.licenses": "MIT OR Apache-2.0",
    }
    config = blob(
        encoded(
            {
                "architecture": ARCHITECTURES[args.arch],
                "os": "linux",
                "created": created,
                "config": {
                    "User": f"{USER}:{USER}",
                    "Entrypoint": ["/usr/bin/sequor"],
                    "Env": ["PATH=/usr/bin"],
                    "WorkingDir": "/",
                    "Labels": labels,
                    "StopSignal": "SIGTERM",
                },
                "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
                "history": [{"created": created, "created_by": "tools/package/image.py"}],
            }
        ),
        "config.v1+json",
    )
    manifest = blob(
        encoded(
            {
                "schemaVersion": 2,
                "mediaType": "application/vnd.oci.image.manifest.v1+json",
                "config": config,
                "layers": [layer],
            }
        ),
        "manifest.v1+json",
    )
    name = f"sequor:{args.version}"
    manifest["annotations"] = {
        "io.containerd.image.name": f"docker.io/library/{name}",
        "org.opencontainers.image.ref.name": args.version,
    }

    def path(descriptor):
        return "blobs/sha256/" + descriptor["digest"].removeprefix("sha256:")

    def fill_image(image):
        add(image, "blobs/", mode=0o755)
        add(image, "blobs/sha256/", mode=0o755)
        for digest in sorted(blobs):
            add(image, f"blobs/sha256/{digest}", blobs[digest])
        add(image, "index.json", encoded({"schemaVersion": 2, "manifests": [manifest]}))
        legacy = {"Config": path(config), "RepoTags": [name], "Layers": [path(layer)]}
        add(image, "manifest.json", encoded([legacy]))
        add(image, "oci-layout", encoded({"imageLayoutVersion": "1.0.0"}))

    args.output.write_bytes(archive(fill_image))


EPOCH = int(os.environ.get("SOURCE_DATE_EPOCH", "0"))

if __name__ == "__main__":
    main()

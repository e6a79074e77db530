#!/usr/bin/env python3
"""Prints the licences of all packages that are compiled into the binaries and the Python module.

Most licences require their text to be distributed with the binaries.

    tools/package/licences.py > LICENSES

Each text is printed once, after the names of all packages that use it.
"""

import json
import pathlib
import subprocess
import sys

PROGRAMS = {"sequor", "sequor-migrate", "sequor-gateway", "sequor-python"}
WORKSPACES = (".", "client/python")
TARGET = "x86_64-unknown-linux-musl"
FILES = ("license", "licence", "copying", "copyright", "notice", "unlicense")


def compiled(metadata):
    """Returns the third-party dependencies of the programs, without build and dev dependencies."""
    packages = {package["id"]: package for package in metadata["packages"]}
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    found = set()
    left = [id for id in metadata["workspace_members"] if packages[id]["name"] in PROGRAMS]
    while left:
        id = left.pop()
        if id not in found:
            found.add(id)
            needed = (needed for needed in nodes[id]["deps"])
            left += [n["pkg"] for n in needed if any(kind["kind"] is None for kind in n["dep_kinds"])]
    return [packages[id] for id in found if packages[id]["source"] is not None]


def main():
    root = pathlib.Path(__file__).resolve().parents[2]
    command = ["cargo", "metadata", "--locked", "--format-version", "1", "--filter-platform", TARGET]
    read = lambda directory: json.loads(subprocess.check_output(command, cwd=root / directory))
    packages = {(it["name"], it["version"]): it for directory in WORKSPACES for it in compiled(read(directory))}
    texts, without = {}, []
    for _, package in sorted(packages.items()):
        name = f"{package['name']} {package['version']} ({package['license'] or 'see its text'})"
        directory = pathlib.Path(package["manifest_path"]).parent
        files = sorted(file for file in directory.iterdir() if file.is_file() and file.name.lower().startswith(FILES))
        for file in files:
            text = "\n".join(line.rstrip() for line in file.read_text(errors="replace").strip().splitlines())
            texts.setdefault(text, []).append(name)
        if not files:
            without.append(name)

    print("sequor is licensed under MIT or Apache-2.0, at your choice.\n")
    for file in ["LICENSE-MIT", "LICENSE-APACHE"]:
        print((root / file).read_text())
    print("These packages are compiled into it.")
    for text, names in texts.items():
        print("\n" + "=" * 80, *names, "-" * 80, text, sep="\n")
    if without:
        print("\n" + "=" * 80, "These have no licence file; the licence in brackets applies:", *without, sep="\n")


if __name__ == "__main__":
    sys.exit(main())

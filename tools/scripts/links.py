#!/usr/bin/env python3
"""Finds broken links. Prints each one, and fails if there are any.

    tools/scripts/links.py          run it in the repository root

Reads the files that git tracks, and checks

- in Markdown: each relative link, including its #anchor. A label that names a page must name the link's target;
- in Markdown: each path in backticks that ends in `.rs`. A partial path, such as `sim/mod.rs`, must be a suffix of the
  path of a tracked file;
- in every text file: each mention of a page in `docs`, including its #anchor.
"""
import collections, functools, os, re, subprocess, sys

FENCED = re.compile(r"^ *```.*?^ *```", re.M | re.S)
CODE = re.compile(r"`[^`]*`")
LINK = re.compile(r"\]\((?![a-z]+:)([^)\s]+)\)")
MISLABELED = re.compile(r"(\[`?(?:[\w.-]+/)*([\w-]+\.md)`?\]\((?!(?:[^)]*/)?\2)[^)]*\))")
RUST = re.compile(r"`([\w./-]*\w\.rs)`")
URL = re.compile(r"https?://\S+")
PAGE = re.compile(r"(?<![\w-])(docs/[\w/-]+\.md(?:#[\w-]+)?)")

FILES = subprocess.run(["git", "ls-files", "-z"], check=True, stdout=subprocess.PIPE, text=True).stdout.split("\0")[:-1]


def read(file):
    """Returns the text of a file, or an empty string if the file is binary, deleted, or a link to a directory."""
    try:
        with open(file, encoding="utf-8") as opened:
            return opened.read()
    except (UnicodeDecodeError, FileNotFoundError, IsADirectoryError):
        return ""


def without(pattern, text):
    """Removes all matches of the pattern from the text, and preserves line numbers."""
    return pattern.sub(lambda found: "\n" * found[0].count("\n"), text)


@functools.cache
def anchors(page):
    """Returns the anchors that GitHub generates for the headings of a page."""
    found, seen = set(), collections.Counter()
    for heading in re.findall(r"^#+ (.*)", without(FENCED, read(page)), re.M):
        name = re.sub(r"[^\w -]", "", re.sub(r"\]\([^)]*\)", "", heading).lower()).replace(" ", "-")
        found.add(f"{name}-{seen[name]}" if seen[name] else name)
        seen[name] += 1
    return found


def exists(path, anchor):
    path = os.path.normpath(path)
    known = any(file == path or file.startswith(path + "/") for file in FILES) and os.path.exists(path)
    return known and (not anchor or not path.endswith(".md") or anchor in anchors(path))


def broken(file):
    """Yields the line number and the text of each broken link in a file."""
    def location(found):
        return found.string.count("\n", 0, found.start()) + 1, found[1]

    text = read(file)
    for found in PAGE.finditer(without(URL, text)):
        path, _, anchor = found[1].partition("#")
        if not exists(path, anchor):
            yield location(found)
    if not file.endswith(".md"):
        return
    prose = without(FENCED, text)
    for found in LINK.finditer(without(CODE, prose)):
        path, _, anchor = found[1].partition("#")
        if not exists(os.path.join(os.path.dirname(file), path) if path else file, anchor):
            yield location(found)
    yield from map(location, MISLABELED.finditer(prose))
    for found in RUST.finditer(prose):
        if not any(f"/{known}".endswith(f"/{found[1]}") for known in FILES):
            yield location(found)


errors = [f"{file}:{line}: {link} is broken" for file in FILES for line, link in sorted(set(broken(file)))]
print("\n".join(errors) or f"all links in {len(FILES)} files are valid")
sys.exit(bool(errors))

#!/usr/bin/env python3
"""Builds the book from docs/SUMMARY.md, and fails if it has a broken link or loads anything from the network.

    tools/book/build.py [DIRECTORY]      replaces DIRECTORY, by default target/book

The pages link to each other by their paths in the repository. The book must work without it, so the links change:

| target | in the book |
|---|---|
| a page that SUMMARY.md lists | a chapter. Those from outside of `docs` are in `repository/` |
| the golden file of a command's help | a section of a generated chapter in `commands/` |
| another file | a copy. Source files get the suffix `.txt`, so that a browser displays them |
| a directory | text without a link |

If PATH lacks the pinned mdBook, the script installs it in target/tools: with micromamba if possible, else with Cargo.
"""
import html.parser, os, re, shutil, subprocess, sys, tempfile
from pathlib import Path
from urllib.parse import unquote, urlsplit

from help_texts import ROOT, command_groups

MDBOOK_VERSION = "0.5.2"
DOCS = ROOT / "docs"
# Matches code first, so that its brackets are not taken for links.
LINK = re.compile(
    r"^ *```(?s:.*?)^ *```|`[^`]*`"
    r"|\[(?P<text>[^\[\]]*)\]\((?P<inline>[^)\s]+)\)|^\[(?P<label>[\w-]+)\]: (?P<defined>\S+)", re.M)


def find_mdbook():
    found = shutil.which("mdbook")
    if found and subprocess.check_output([found, "--version"], text=True).split()[-1] == f"v{MDBOOK_VERSION}":
        return found

    prefix = ROOT / f"target/tools/mdbook-{MDBOOK_VERSION}"
    if not (prefix / "bin/mdbook").exists():
        conda = ["micromamba", "create", "-qy", "-c", "conda-forge", f"mdbook={MDBOOK_VERSION}", "--prefix", prefix]
        cargo = ["cargo", "install", "--locked", f"mdbook@{MDBOOK_VERSION}", "--root", prefix]
        subprocess.run(conda if shutil.which("micromamba") else cargo, check=True)
    return prefix / "bin/mdbook"


class Sources:
    """The directory from which mdBook reads the pages."""

    def __init__(self, directory):
        self.directory = directory
        listed = re.findall(r"\]\((.+)\)", (DOCS / "SUMMARY.md").read_text())
        self.pages = [(DOCS / page).resolve() for page in ["SUMMARY.md", *listed]]
        self.commands = sorted(command for group in command_groups().values() for command in group)
        self.help_sections = {each.file: f"commands/{command.name}.md#sequor-{each.name.replace(' ', '-')}"
                              for command in self.commands for each in command.with_subcommands()}

    def write(self):
        for page in self.pages:
            self.location(page).write_text(LINK.sub(lambda link: self.rewrite(link, page), page.read_text()))

        (self.directory / "commands").mkdir()
        for command in self.commands:
            sections = [f"# sequor {each.name}\n\n{each.summary}.\n\n```text\n{each.details}\n```\n\n"
                        for each in command.with_subcommands()]
            footer = "See also the [options and exit codes](../commands.md#global-options) of all commands.\n"
            (self.directory / f"commands/{command.name}.md").write_text("#".join(sections) + footer)

        chapters = "".join(f"  - [{command.name}](commands/{command.name}.md)\n" for command in self.commands)
        summary = self.directory / "SUMMARY.md"
        summary.write_text(summary.read_text().replace("(commands.md)\n", "(commands.md)\n" + chapters))

    def location(self, file):
        """Returns the path of a file of the repository in this directory, and creates its parent."""
        path = file.relative_to(DOCS) if file.is_relative_to(DOCS) else "repository" / file.relative_to(ROOT)
        path = self.directory / path
        path.parent.mkdir(parents=True, exist_ok=True)
        return path.with_name("index.md") if file in self.pages and file.name == "README.md" else path

    def rewrite(self, link, page):
        url = urlsplit(link["inline"] or link["defined"] or "")
        if url.scheme or not url.path:
            return link[0]

        file = (page.parent / url.path).resolve()
        if not file.exists():
            raise SystemExit(f"{page}: {url.path} does not exist")
        if file.is_dir():
            return link["text"]

        if file in self.help_sections:
            target = self.directory / self.help_sections[file]
        elif file in self.pages:
            target = f"{self.location(file)}#{url.fragment}".rstrip("#")
        elif file.is_relative_to(DOCS):
            target = shutil.copy(file, self.location(file))
        else:
            # The byte order mark tells a browser the encoding. mdBook would rewrite a link that contains `.md`.
            target = self.location(file).with_name(file.name.removesuffix(".md") + ".txt")
            target.write_text(file.read_text(), encoding="utf-8-sig")
        relative = os.path.relpath(target, self.location(page).parent)
        return f"[{link['label']}]: {relative}" if link["label"] else f"[{link['text']}]({relative})"


class RenderedPage(html.parser.HTMLParser):
    def __init__(self, file):
        super().__init__()
        self.anchors = {""}
        self.links = []
        self.feed(file.read_text())

    def handle_starttag(self, tag, attributes):
        self.anchors |= {value for name, value in attributes if name == "id"}
        self.links += [(tag, value) for name, value in attributes if name in ("href", "src") and tag != "base"]


def broken_links(book):
    pages = {file: RenderedPage(file) for file in book.rglob("*.html")}
    for file, page in pages.items():
        for tag, link in page.links:
            url = urlsplit(link)
            target = (file.parent / unquote(url.path)).resolve() if url.path else file
            if url.scheme or url.netloc:
                if tag != "a":
                    yield f"{file}: loads {link} from the network"
            elif not (target.is_file() and target.is_relative_to(book)):
                yield f"{file}: {link} is not in the book"
            elif target in pages and unquote(url.fragment) not in pages[target].anchors:
                yield f"{file}: the heading of {link} does not exist"


def main():
    book = Path(sys.argv[1] if sys.argv[1:] else ROOT / "target/book").resolve()
    if any(book.glob("*")) and not (book / "toc.html").exists():
        raise SystemExit(f"{book} is not a book, and mdBook would delete its files: choose another directory")

    with tempfile.TemporaryDirectory() as scratch:
        shutil.copytree(Path(__file__).parent, scratch, dirs_exist_ok=True)
        Sources(Path(scratch, "src")).write()
        subprocess.run([find_mdbook(), "build", scratch, "--dest-dir", book], check=True)

    if errors := [*broken_links(book)]:
        raise SystemExit("\n".join(errors))
    print(f"all links are valid: open {book / 'index.html'}")


if __name__ == "__main__":
    main()

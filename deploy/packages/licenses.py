#!/usr/bin/env python3
"""Prints the licences of what the program and its image contain besides our own code.

They are those of this checkout, this toolchain and this machine, so run it where the program was built.
"""

import html
import json
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# Matches paths within a crate, so it also finds the licences of bundled code, such as zstd/LICENSE.
LICENSE_FILE = re.compile(r"(^|/)\.?((un)?licen[cs]es?|copying|copyright|notice|authors)(\b|_)", re.IGNORECASE)
INTRODUCTION = """\
Third-party software in hfcache

The program hfcache is linked statically, and contains the software that is listed below. The texts of the licences
follow the list, and each is printed once. Where a component offers a choice of licences, all its texts are included.
The crates are unmodified, and cargo downloads their source code by name and version."""


@dataclass
class Component:
    name: str
    license: str
    # Where it comes from, and who wrote it.
    details: list[str]
    # The files are shown with their paths below this directory.
    root: Path
    files: list[Path]


def output(*command: str) -> str:
    return subprocess.check_output(command, cwd=REPOSITORY, encoding="utf-8").strip()


def rust_library(documents: Path) -> Component:
    notices = documents / "COPYRIGHT-library.html"
    if not notices.is_file():
        sys.exit(f"{notices} is missing. Build the program and its packages with a toolchain from rustup.")
    # The notices name these licences without their texts.
    names = ["Apache-2.0", "MIT", "BSD-2-Clause", "Unicode-3.0", "LLVM-exception"]
    files = [notices] + [documents / f"licenses/{name}.txt" for name in names]
    version = output("rustc", "--version")
    return Component("The Rust standard library", "MIT OR Apache-2.0, and others", [version], documents, files)


def crates(standard_texts: Path) -> list[Component]:
    """The crates that are linked into the program, without those for tests, macros and other platforms."""
    tree = output("cargo", "tree", "--locked", "--package=hfcache", "--edges=normal,no-proc-macro", "--prefix=none")
    linked = {" ".join(line.split()[:2]) for line in tree.splitlines()}
    metadata = json.loads(output("cargo", "metadata", "--locked", "--format-version=1", "--filter-platform=host-tuple"))
    found = []
    for package in metadata["packages"]:
        name = f"{package['name']} v{package['version']}"
        if name not in linked or package["id"] in metadata["workspace_members"]:
            continue
        root = Path(package["manifest_path"]).parent
        paths = [path for path in root.rglob("*") if LICENSE_FILE.search(str(path.relative_to(root)))]
        files = sorted(path for path in paths if path.is_file() and path.suffix != ".rs")
        details = [package["repository"]] if package["repository"] else []
        if not files:
            details.append("The crate has no licence file, so the standard text is used.")
            details += [f"Author: {author}" for author in package["authors"]]
            root = standard_texts
            files = [root / f"{choice}.txt" for choice in package["license"].split(" OR ")]
        found.append(Component(name, package["license"], details, root, files))
    return found


def system_package(name: str, license: str, installed: str, rpm: str) -> Component:
    """Describes the Debian package that has installed a file, or on other systems the named RPM package."""
    if shutil.which("dpkg-query"):
        package = output("dpkg-query", "--search", str(Path(installed).resolve())).split(":")[0]
        source = output("dpkg-query", "--show", "--showformat=${source:Package} ${source:Version}\n", package)
        notices = Path("/usr/share/doc", package, "copyright")
        # Debian keeps the texts of the GNU licences in one place.
        common = set(re.findall(r"/usr/share/common-licenses/L?GPL-[\d.]*\d", read(notices)))
        files = [notices] + [Path(path) for path in sorted(common)]
    elif shutil.which("rpm"):
        source = output("rpm", "--query", "--queryformat=%{SOURCERPM}\n", rpm)
        files = [Path(path) for path in output("rpm", "--query", "--licensefiles", rpm).split() if Path(path).is_file()]
    else:
        sys.exit("The licences of the system's libraries can only be found with dpkg or rpm.")
    return Component(name, license, [f"Source package: {source.splitlines()[0]}"], Path("/"), files)


def static_library(name: str, license: str, archive: str, rpm: str) -> Component:
    component = system_package(name, license, output("cc", f"-print-file-name={archive}"), rpm)
    if not component.files:
        sys.exit(f"The package {rpm} is installed without its licence files. Install it with them.")
    return component


def read(path: Path) -> str:
    text = path.read_text(encoding="utf-8", errors="replace")
    if path.suffix == ".html":
        text = html.unescape(re.sub(r"<[^>]*>", "", text))
        text = re.sub(r"\n\s*\n", "\n\n", text)
    return text.strip("\n")


def main() -> None:
    documents = Path(output("rustc", "--print=sysroot"), "share/doc/rust")
    components = [
        static_library("The GNU C Library", "LGPL-2.1-or-later, and others", "libc.a", "glibc"),
        static_library("The GCC runtime library", "GPL-3.0-or-later WITH GCC-exception-3.1", "libgcc_eh.a", "libgcc"),
        system_package(
            "Mozilla's certificate authorities (only in the container image)",
            "MPL-2.0",
            "/usr/sbin/update-ca-certificates",
            "ca-certificates",
        ),
        rust_library(documents),
        *crates(documents / "licenses"),
    ]
    parts = [INTRODUCTION]
    numbers: dict[str, int] = {}
    for component in components:
        lines = [component.name, f"Licence: {component.license}", *component.details]
        for file in component.files:
            number = numbers.setdefault(read(file), len(numbers) + 1)
            lines.append(f"{file.relative_to(component.root)}: see text {number}")
        parts.append("\n    ".join(lines))
    for text, number in numbers.items():
        parts.append(f"======== Text {number} ========\n\n{text}")
    sys.stdout.buffer.write(("\n\n".join(parts) + "\n").encode())


if __name__ == "__main__":
    main()

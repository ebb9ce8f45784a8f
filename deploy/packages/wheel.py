#!/usr/bin/env python3
"""Packs the static program as a wheel, and prints the name of that file. build.sh runs this.

The wheel has no Python code. pip and uv put the program among the scripts of an environment.
"""

import argparse
import base64
import hashlib
import os
import platform
import stat
import time
import zipfile
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
# The program needs no C library, so it fits the oldest systems that these tags can name.
SYSTEMS = ["manylinux2014", "manylinux_2_17", "musllinux_1_1"]


def description(version: str, licences: list[str]) -> str:
    fields = [
        "Metadata-Version: 2.4",
        "Name: hfcache",
        f"Version: {version}",
        "Summary: A shared Hugging Face cache for isolated clusters",
        *(f"License-File: {name}" for name in licences),
    ]
    return "\n".join(fields) + "\n"


def record_line(name: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
    return f"{name},sha256={digest},{len(content)}\n"


def pack(program: Path, version: str, third_party: Path, directory: Path) -> str:
    platforms = [f"{system}_{platform.machine()}" for system in SYSTEMS]
    script, about = f"hfcache-{version}.data/scripts/hfcache", f"hfcache-{version}.dist-info"
    licences = [REPOSITORY / "LICENSE", third_party]
    tags = "".join(f"Tag: py3-none-{name}\n" for name in platforms)
    files = {
        script: program.read_bytes(),
        **{f"{about}/licenses/{licence.name}": licence.read_bytes() for licence in licences},
        f"{about}/METADATA": description(version, [licence.name for licence in licences]).encode(),
        f"{about}/WHEEL": f"Wheel-Version: 1.0\nGenerator: hfcache\nRoot-Is-Purelib: false\n{tags}".encode(),
    }
    record = "".join(record_line(name, content) for name, content in files.items())
    files[f"{about}/RECORD"] = f"{record}{about}/RECORD,,\n".encode()

    wheel = f"hfcache-{version}-py3-none-{'.'.join(platforms)}.whl"
    modified = time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"]))[:6]
    with zipfile.ZipFile(directory / wheel, "w") as archive:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name, modified)
            entry.external_attr = (stat.S_IFREG | (0o755 if name == script else 0o644)) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED, compresslevel=4)
    return wheel


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path)
    parser.add_argument("version")
    parser.add_argument("licences", type=Path, help="the output of licenses.py")
    parser.add_argument("directory", type=Path)
    arguments = parser.parse_args()
    print(pack(arguments.program, arguments.version, arguments.licences, arguments.directory))


if __name__ == "__main__":
    main()

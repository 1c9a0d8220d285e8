"""Writes the third-party notices and the CycloneDX SBOM of one package.

Usage: notices.py krita|krita-python|npm|jar OUTPUT [RUST_TARGET]

Syft generates the SBOM from a lock file, which also lists test tools and the code of other platforms. So the package
manager says what the package really uses, and the notices are the license files of exactly those dependencies.

A release must have an SBOM. A package for this machine, which names no target, omits it if Syft is unavailable or
KRITA_SBOM is `false`.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from html import unescape
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parent.parent
SYFT_VERSION = "1.44.0"
LICENSE_FILE = re.compile(r"(un)?licen[cs]e|copying|copyright|notice", re.IGNORECASE)
# clients/typescript/scripts/package.js bundles these development dependencies.
BUNDLED = {"yaml"}
# A POM does not state the licenses of its dependencies.
MAVEN_LICENSES = {"jackson-databind": "Apache-2.0"}


@dataclass
class Dependency:
    name: str
    version: str
    license: str
    source: str
    texts: list[str]


def output_of(*command: str | Path, **variables: str) -> str:
    return subprocess.check_output(command, cwd=ROOT, env=os.environ | variables, encoding="utf-8")


def find_syft() -> Path | None:
    if found := shutil.which("syft"):
        return Path(found)
    prefix = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "tools/syft"
    syft = prefix / "bin/syft"
    if not syft.exists() and shutil.which("micromamba"):
        install = ["micromamba", "create", "-y", "-q", "-p", prefix, "-c", "conda-forge", f"syft={SYFT_VERSION}"]
        subprocess.run(install, stdout=sys.stderr, check=False)
    return syft if syft.exists() else None


def scan(manifest: Path, *, is_required: bool) -> dict | None:
    """Returns Syft's SBOM of a whole lock file."""
    if not is_required and os.environ.get("KRITA_SBOM") == "false":
        return None
    if syft := find_syft():
        settings = {"SYFT_CHECK_FOR_APP_UPDATE": "false", "SYFT_JAVASCRIPT_INCLUDE_DEV_DEPENDENCIES": "true"}
        return json.loads(output_of(syft, "-q", f"file:{manifest}", "-o", "cyclonedx-json@1.6", **settings))
    message = "cannot generate the SBOM: install Syft (https://github.com/anchore/syft), or micromamba"
    if is_required:
        sys.exit(message)
    print(f"warning: {message}", file=sys.stderr)
    return None


def license_texts(folder: Path) -> list[str]:
    """Also searches subdirectories, where a crate keeps the C library that it compiles."""
    files = (it for it in sorted(folder.rglob("*")) if any(map(LICENSE_FILE.match, it.relative_to(folder).parts)))
    return [it.read_text("utf-8", "replace").strip() for it in files if it.is_file() and it.suffix != ".rs"]


def rust_documents() -> Path:
    return Path(output_of("rustc", "--print=sysroot").strip()) / "share/doc/rust"


def standard_text(crate: dict, expression: str) -> str:
    """For a crate that names its license but omits the text."""
    holders = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
    for name in expression.split(" OR "):
        for file in (rust_documents() / f"licenses/{name}.txt", Path("/usr/share/common-licenses") / name.rstrip("+")):
            if file.exists():
                return f"Copyright {holders}\n\n{file.read_text('utf-8').strip()}"
    sys.exit(f"cannot find the text of the license {expression} of {crate['name']}")


def crates(package: str, target: str) -> list[Dependency]:
    options = ["--locked", "--edges=normal", "--prefix=none", f"--package={package}", f"--target={target}"]
    used = set(re.findall(r"^(\S+) v(\S+)", output_of("cargo", "tree", *options), re.MULTILINE))
    metadata = output_of("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={target}")
    known = {(it["name"], it["version"]): it for it in json.loads(metadata)["packages"]}
    found = []
    for name, version in sorted(used):
        crate = known[name, version]
        if not crate["license"]:
            sys.exit(f"the crate {name} must declare its license")
        expression = re.sub(r"\s*/\s*", " OR ", crate["license"])
        source, texts = "", []
        if crate["source"]:
            source = f"https://crates.io/crates/{name}/{version}"
            texts = license_texts(Path(crate["manifest_path"]).parent) or [standard_text(crate, expression)]
        found.append(Dependency(name, version, expression, source, texts))
    return found


def npm_packages(lock_file: Path) -> list[Dependency]:
    found = []
    for path, entry in json.loads(lock_file.read_text("utf-8"))["packages"].items():
        name, version = entry.get("name") or path.rpartition("node_modules/")[2], entry["version"]
        if not path:
            found.append(Dependency(name, version, entry["license"], "", []))
        elif not entry.get("dev") or path.removeprefix("node_modules/") in BUNDLED:
            texts = license_texts(lock_file.parent / path) or sys.exit(f"cannot find the license of {name}: run npm ci")
            found.append(Dependency(name, version, entry["license"], f"https://npmjs.com/package/{name}", texts))
    return found


def maven_artifacts(pom: Path, components: list[dict]) -> list[Dependency]:
    versions = {it["name"]: it.get("version") for it in components}
    found = [Dependency("kritaclient", versions["kritaclient"], "MIT", "", [])]
    for entry in ElementTree.parse(pom).findall("{*}dependencies/{*}dependency"):
        if entry.findtext("{*}scope") != "test":
            name = entry.findtext("{*}artifactId")
            source = f"https://central.sonatype.com/artifact/{entry.findtext('{*}groupId')}/{name}"
            text = "This jar contains none of its code. Its own jar has its license and notices."
            found.append(Dependency(name, versions[name], MAVEN_LICENSES[name], source, [text]))
    return found


def restrict(sbom: dict, name: str, dependencies: list[Dependency]) -> None:
    """Leaves only these dependencies in the SBOM, and makes the package `name` its subject."""
    listed = {(it["name"], it.get("version")): it for it in sbom["components"]}
    kept = [listed[it.name, it.version] | {"licenses": [{"expression": it.license}]} for it in dependencies]
    references = {it["bom-ref"] for it in kept}
    sbom["metadata"]["component"] = next(it for it in kept if it["name"] == name)
    sbom["components"] = [it for it in kept if it["name"] != name]
    sbom["dependencies"] = [
        {"ref": it["ref"], "dependsOn": sorted(references.intersection(it.get("dependsOn", [])))}
        for it in sbom.get("dependencies", [])
        if it["ref"] in references
    ]
    # The packages are reproducible.
    del sbom["serialNumber"], sbom["metadata"]["timestamp"]


def notices(dependencies: list[Dependency]) -> list[str]:
    """Returns a section for each distinct text, with the dependencies to which it applies."""
    users: dict[str, set[str]] = {}
    for it in dependencies:
        for text in it.texts:
            users.setdefault(text, set()).add(f"{it.name} {it.version} ({it.license}), source: {it.source}")
    return ["\n".join(sorted(names)) + f"\n\n{text}" for text, names in users.items()]


def main(package: str, output: str, target: str = "") -> None:
    manifests = {"npm": "clients/typescript/package-lock.json", "jar": "clients/java/pom.xml"}
    manifest = ROOT / manifests.get(package, "Cargo.lock")
    sbom = scan(manifest, is_required=package in manifests or bool(target))
    runtime = []
    if package == "npm":
        dependencies = npm_packages(manifest)
    elif package == "jar":
        dependencies = maven_artifacts(manifest, sbom["components"])
    else:
        dependencies = crates(package, target or output_of("rustc", "--print=host-tuple").strip())
        # A distribution's toolchain may lack this file.
        file = rust_documents() / "COPYRIGHT-library.html"
        page = file.read_text("utf-8") if target or file.exists() else "The Rust standard library (MIT OR Apache-2.0)"
        runtime = [re.sub(r"\n\s*\n", "\n\n", unescape(re.sub(r"<[^>]*>", "", page))).strip()]
    sections = ["This package contains or requires the following software.", *notices(dependencies), *runtime]
    folder = Path(output)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "THIRD-PARTY-NOTICES.txt").write_text(f"\n\n{'=' * 80}\n".join(sections) + "\n", "utf-8")
    if sbom:
        restrict(sbom, "kritaclient" if package in manifests else package, dependencies)
        (folder / "sbom.cdx.json").write_text(json.dumps(sbom, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])

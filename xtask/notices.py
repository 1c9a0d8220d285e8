"""Runs the tools that generate the third-party notices and the CycloneDX SBOM of one package.

Usage: notices.py CRATE|npm|jar OUTPUT [RUST_TARGET]

The notices come from cargo-bundle-licenses, generate-license-file or Maven's dependency plugin, and the SBOM from Syft.
Some of these tools also list test tools and the code of other platforms, which this script removes.

A release must have both files. A package for this machine, which names no target, omits a file whose tool cannot be
installed, and omits both if KRITA_NOTICES is `false`.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from html import unescape
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parent.parent
TOOLS = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "tools"
# Each command lacks only the destination.
INSTALL = {
    "cargo-bundle-licenses": "cargo install --locked --debug cargo-bundle-licenses@5.0.0 --root",
    "syft": "micromamba create -y -q -c conda-forge syft=1.44.0 -p",
}
GENERATE_LICENSE_FILE = "generate-license-file@4.2.5"
# cargo-bundle-licenses reads one conventionally named file per license. It omits notices, the licenses of embedded
# code such as zstd and mimalloc, and unusual names.
SUPPLEMENTS = [
    "NOTICE*",
    "COPYRIGHT*",
    "*/**/LICENSE*",
    "LICENSE-THIRD-PARTY",
    "LICENCE.md",
    "LICENSE.BSD-*",
    "LICENSE-BoringSSL",
    "LICENSE-other-bits",
    "LICENSE-UNICODE",
    "LICENSE-WHATWG",
]
# clients/typescript/scripts/package.js bundles these development dependencies.
BUNDLED = ["node_modules/yaml"]
# A POM does not state the licenses of its dependencies.
MAVEN_LICENSES = {"jackson-databind": "Apache-2.0"}

# The SPDX license expressions of a package and its dependencies, by name and version.
Licenses = dict[tuple[str, str], str]


def output_of(*command: str | Path, cwd: Path = ROOT, **variables: str) -> str:
    return subprocess.check_output(command, cwd=cwd, env=os.environ | variables, encoding="utf-8")


def find_tool(name: str, *, is_required: bool = True) -> str | None:
    """Installs the tool in Cargo's target directory, unless it is on PATH."""
    install, program = INSTALL[name].split(), TOOLS / name / "bin" / name
    if not shutil.which(name) and not program.exists() and shutil.which(install[0]):
        subprocess.run([*install, TOOLS / name], stdout=sys.stderr, check=False)
    if found := shutil.which(name) or shutil.which(program):
        return found
    message = f"cannot install {name} with {install[0]}: put it on PATH (see docs/start/install.md)"
    if is_required:
        sys.exit(message)
    print(f"warning: {message}", file=sys.stderr)
    return None


def scan(syft: str, manifest: Path) -> dict:
    """Returns the SBOM of a whole lock file."""
    settings = {"SYFT_CHECK_FOR_APP_UPDATE": "false", "SYFT_JAVASCRIPT_INCLUDE_DEV_DEPENDENCIES": "true"}
    return json.loads(output_of(syft, "-q", f"file:{manifest}", "-o", "cyclonedx-json@1.6", **settings))


def write_sbom(folder: Path, sbom: dict, name: str, licenses: Licenses) -> None:
    """Leaves only the components in `licenses`, and makes the package `name` the subject."""
    listed = {(it["name"], it.get("version")): it for it in sbom["components"]}
    kept = [listed[key] | {"licenses": [{"expression": it}]} for key, it in licenses.items()]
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
    (folder / "sbom.cdx.json").write_text(json.dumps(sbom, indent=1) + "\n", "utf-8")


def write_notices(folder: Path, notices: list[tuple[str, str]]) -> None:
    """Writes each distinct text once, below the dependencies to which it applies."""
    users: dict[str, set[str]] = {}
    for dependency, text in notices:
        users.setdefault(text.strip(), set()).add(dependency)
    sections = ["This package contains or requires the following software."]
    sections += ["\n".join(sorted(names)) + f"\n\n{text}" for text, names in users.items()]
    (folder / "THIRD-PARTY-NOTICES.txt").write_text(f"\n\n{'=' * 80}\n".join(sections) + "\n", "utf-8")


def rust_documents() -> Path:
    return Path(output_of("rustc", "--print=sysroot").strip()) / "share/doc/rust"


def standard_text(crate: dict) -> str:
    """For a crate that names its license but omits the text."""
    holders = ", ".join(crate["authors"]) or f"the authors of {crate['name']}"
    for name in crate["license"].split(" OR "):
        for file in (rust_documents() / f"licenses/{name}.txt", Path("/usr/share/common-licenses") / name):
            if file.exists():
                return f"Copyright {holders}\n\n{file.read_text('utf-8')}"
    sys.exit(f"cannot find the text of the license {crate['license']} of {crate['name']}")


def used_crates(package: str, target: str) -> list[dict]:
    options = ["--locked", "--edges=normal", "--prefix=none", f"--package={package}", f"--target={target}"]
    used = set(re.findall(r"^(\S+) v(\S+)", output_of("cargo", "tree", *options), re.MULTILINE))
    metadata = output_of("cargo", "metadata", "--locked", "--format-version=1", f"--filter-platform={target}")
    known = {(it["name"], it["version"]): it for it in json.loads(metadata)["packages"]}
    crates = [known[key] for key in sorted(used)]
    for crate in crates:
        declared = crate["license"] or sys.exit(f"the crate {crate['name']} must declare its license")
        crate["license"] = re.sub(r"\s*/\s*", " OR ", declared)
    return crates


def crate_notices(tool: str, package: str, crates: list[dict]) -> list[tuple[str, str]]:
    manifest = next(Path(it["manifest_path"]) for it in crates if it["name"] == package)
    bundle = json.loads(output_of(tool, "--format=json", cwd=manifest.parent, RUST_LOG="error"))
    found = {(it["package_name"], it["package_version"]): it["licenses"] for it in bundle["third_party_libraries"]}
    notices = []
    for crate in (it for it in crates if it["source"]):
        name, version, folder = crate["name"], crate["version"], Path(crate["manifest_path"]).parent
        texts = [it["text"] for it in found[name, version] if it["text"] != "NOT FOUND"]
        files = sorted(it for pattern in SUPPLEMENTS for it in folder.glob(pattern) if it.is_file())
        texts += [it.read_text("utf-8", "replace") for it in files]
        heading = f"{name} {version} ({crate['license']}), source: https://crates.io/crates/{name}/{version}"
        notices += [(heading, it) for it in texts or [standard_text(crate)]]
    return notices


def rust(package: str, folder: Path, target: str) -> None:
    crates = used_crates(package, target or output_of("rustc", "--print=host-tuple").strip())
    if tool := find_tool("cargo-bundle-licenses", is_required=bool(target)):
        # A distribution's toolchain may lack this file.
        file = rust_documents() / "COPYRIGHT-library.html"
        page = file.read_text("utf-8") if target or file.exists() else "MIT OR Apache-2.0"
        library = re.sub(r"\n\s*\n", "\n\n", unescape(re.sub(r"<[^>]*>", "", page)))
        write_notices(folder, [*crate_notices(tool, package, crates), ("The Rust standard library", library)])
    if syft := find_tool("syft", is_required=bool(target)):
        licenses = {(it["name"], it["version"]): it["license"] for it in crates}
        write_sbom(folder, scan(syft, ROOT / "Cargo.lock"), package, licenses)


def npm(folder: Path) -> None:
    client = ROOT / "clients/typescript"
    entries = json.loads((client / "package-lock.json").read_text("utf-8"))["packages"]
    used = {path: it for path, it in entries.items() if not it.get("dev") or path in BUNDLED}
    licenses = {
        (it.get("name") or path.rpartition("node_modules/")[2], it["version"]): it["license"]
        for path, it in used.items()
    }
    # The tool skips development dependencies, so it gets a project that requires the bundled ones.
    with tempfile.TemporaryDirectory() as project:
        for path in filter(None, used):
            shutil.copytree(client / path, Path(project, path), dirs_exist_ok=True)
        required = {name: version for name, version in licenses if name != "kritaclient"}
        Path(project, "package.json").write_text(json.dumps({"dependencies": required}), "utf-8")
        options = ["--ci", "--overwrite", "--input=package.json", f"--output={folder}/THIRD-PARTY-NOTICES.txt"]
        subprocess.run(["npx", "--yes", GENERATE_LICENSE_FILE, *options], cwd=project, check=True)
    write_sbom(folder, scan(find_tool("syft"), client / "package-lock.json"), "kritaclient", licenses)


def jar(folder: Path) -> None:
    client = ROOT / "clients/java"
    files = sorted(client.glob("target/dependency/*/META-INF/*"))
    if not files:
        sys.exit("cannot find the licenses that Maven unpacks: run cargo xtask release --only-jar")
    # The application's build chooses the versions.
    write_notices(folder, [(re.sub(r"-\d.*", "", it.parts[-3]), it.read_text("utf-8")) for it in files])
    sbom = scan(find_tool("syft"), client / "pom.xml")
    versions = {it["name"]: it.get("version") for it in sbom["components"]}
    licenses = {("kritaclient", versions["kritaclient"]): "MIT"}
    for entry in ElementTree.parse(client / "pom.xml").findall("{*}dependencies/{*}dependency"):
        if entry.findtext("{*}scope") != "test":
            name = entry.findtext("{*}artifactId")
            licenses[name, versions[name]] = MAVEN_LICENSES[name]
    write_sbom(folder, sbom, "kritaclient", licenses)


def main(package: str, output: str, target: str = "") -> None:
    folder = Path(output).resolve()
    folder.mkdir(parents=True, exist_ok=True)
    if package == "npm":
        npm(folder)
    elif package == "jar":
        jar(folder)
    elif target or os.environ.get("KRITA_NOTICES") != "false":
        rust(package, folder, target)


if __name__ == "__main__":
    main(*sys.argv[1:])

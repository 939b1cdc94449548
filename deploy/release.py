"""Build the files of a release from the current commit, and put them in dist/. Nothing is published.

`make release` runs this program with npm, Helm and Syft on PATH.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
VERSION: Final = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    """Run a program, and return its output without surrounding white space."""
    sys.stderr.write(f"+ {' '.join(map(str, command))}\n")
    result = subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, check=False)
    if result.returncode:
        sys.exit(f"{result.stdout}{command[0]} failed with exit code {result.returncode}. dist/ is unchanged.")
    return result.stdout.strip()


def check_source(tag: str | None) -> None:
    """Exit unless the working tree equals the current commit, and the tag names that commit and its version."""
    if changes := run("git", "status", "--porcelain"):
        sys.exit(f"A release contains only committed files. Commit or remove these changes:\n{changes}")
    if tag is None:
        return
    if tag != f"v{VERSION}":
        sys.exit(f"The tag is {tag!r}, but the version is {VERSION}. Use the tag v{VERSION}, or change the version.")
    if tag not in run("git", "tag", "--points-at", "HEAD").split():
        sys.exit(f"The current commit does not have the tag {tag}. Create the tag, or check it out.")


def build_packages(source: Path, output: Path) -> None:
    """Build the wheels with their lock files, the npm package and the chart."""
    run("make", "wheel", cwd=source)
    shutil.copytree(source / "dist", output)
    run("npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", cwd=source / "src/typescript")
    run("npm", "pack", "--loglevel=error", "--pack-destination", output, cwd=source / "src/typescript")
    run("helm", "package", "deploy/helm/agent-consensus", "--destination", output, cwd=source)


def describe_packages(output: Path, unpacked: Path) -> None:
    """Write the SBOM of the built packages and lock files. A scan of the source would also list the test tools."""
    for wheel in output.glob("*.whl"):
        shutil.unpack_archive(wheel, unpacked / wheel.name, "zip")
    run("tar", "--extract", "--file", output / f"agent-consensus-client-{VERSION}.tgz", cwd=unpacked)
    for lock in output.glob("*.lock"):
        shutil.copy(lock, unpacked / f"{lock.stem}-requirements.txt")  # Syft recognizes a lock file by this name.
    write_sbom(f"dir:{unpacked}", output / "packages.cdx.json")


def build_image(source: Path, output: Path) -> None:
    """Build the image, save it for `docker load`, and write the SBOM of the saved file."""
    image = f"agent-consensus:{VERSION}"
    archive = output / f"agent-consensus-image-{VERSION}.tar"
    run("make", "image", f"IMAGE={image}", cwd=source)
    with archive.open("wb") as file:
        subprocess.run(["docker", "save", image], stdout=file, check=True)
    write_sbom(f"docker-archive:{archive}", output / "image.cdx.json")


def write_sbom(target: str, file: Path) -> None:
    """Write the packages that Syft finds in a target as CycloneDX."""
    settings = ["SYFT_CHECK_FOR_APP_UPDATE=false", "SYFT_FILE_METADATA_SELECTION=none"]
    options = ["--source-name=agent-consensus", f"--source-version={VERSION}", f"--output=cyclonedx-json={file}"]
    run("env", *settings, "syft", "scan", target, "--select-catalogers=+javascript-package-cataloger", *options)


def digests(directory: Path) -> dict[str, str]:
    """Return the SHA-256 digest of each file in a directory, by name."""
    return {file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in sorted(directory.iterdir())}


def write_provenance(output: Path, commit: str, parameters: dict[str, object]) -> None:
    """Write an unsigned in-toto statement that links the files to their commit (https://slsa.dev/provenance/v1)."""
    statement = {
        "_type": "https://in-toto.io/Statement/v1",
        "subject": [{"name": name, "digest": {"sha256": digest}} for name, digest in digests(output).items()],
        "predicateType": "https://slsa.dev/provenance/v1",
        "predicate": {
            "buildDefinition": {
                "buildType": "urn:agent-consensus:make-release:v1",
                "externalParameters": parameters,
                "resolvedDependencies": [{"name": "source", "digest": {"gitCommit": commit}}],
            },
            "runDetails": {"builder": {"id": "urn:agent-consensus:unverified-builder"}},
        },
    }
    (output / "provenance.json").write_text(json.dumps(statement, indent=2) + "\n", encoding="utf-8")


def main() -> None:
    """Build the release, and replace dist/ only if every step succeeded."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tag", help="Git tag of the current commit, which must be `v` and the version.")
    parser.add_argument("--no-image", action="store_true", help="Leave out the image, which needs Docker.")
    arguments = parser.parse_args()
    check_source(arguments.tag)
    if not arguments.no_image and not shutil.which("docker"):
        sys.exit("docker not found. Install it, or run: make release RELEASE_FLAGS=--no-image")
    if missing := [program for program in ("npm", "helm", "syft") if not shutil.which(program)]:
        sys.exit(f"Not found: {', '.join(missing)}. Install them, or install micromamba, with which make gets them.")

    with tempfile.TemporaryDirectory() as scratch:
        source, output = Path(scratch, "source"), Path(scratch, "output")
        # A new clone has none of the files that Git ignores, such as keys and the output of earlier builds.
        run("git", "-c", "advice.detachedHead=false", "clone", "--quiet", ROOT, source)
        build_packages(source, output)
        describe_packages(output, Path(scratch, "unpacked"))
        if not arguments.no_image:
            build_image(source, output)
        parameters = {**vars(arguments), "image_flags": os.environ.get("IMAGE_FLAGS", "")}
        write_provenance(output, run("git", "rev-parse", "HEAD", cwd=source), parameters)
        checksums = "".join(f"{digest}  {name}\n" for name, digest in digests(output).items())
        (output / "SHA256SUMS").write_text(checksums, encoding="utf-8")
        shutil.rmtree(ROOT / "dist", ignore_errors=True)
        shutil.copytree(output, ROOT / "dist")
    sys.stdout.write(checksums)


if __name__ == "__main__":
    main()

"""The parts of tools/release. Each runs existing build scripts, and fills an empty folder."""

import os
import platform
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "nginx-matrix"))

from matrix import fetch, pack, rows, server  # type: ignore[import-not-found]  # noqa: E402

TARGET = Path(os.environ.get("CARGO_TARGET_DIR") or ROOT / "target").resolve()
VERSION = rows.own_version()
MACHINE = f"{fetch.distribution()}-{platform.machine()}"
ROWS = rows.read()
UPSTREAM = [row for row in ROWS.values() if row.default and row.from_sources]


class PartError(Exception):
    """The reason why a part cannot be built."""


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def run(*command: str | Path, **variables: str) -> None:
    words = [str(word) for word in command]
    if "/" not in words[0] and not shutil.which(words[0]):
        raise PartError(f"{words[0]} is not in PATH")
    environment = os.environ | {"CARGO_TARGET_DIR": str(TARGET)} | variables
    done = subprocess.run(words, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, check=False)
    if done.returncode:
        raise PartError(f"`{shlex.join(words)}` ended with status {done.returncode}")


def collect(out: Path, folder: str, *command: str | Path, **variables: str) -> None:
    """Runs a script, and copies the packages that it wrote. Its folder may hold older ones."""

    def packages() -> set[tuple[Path, int]]:
        paths = [*(TARGET / folder).glob("*.deb"), *(TARGET / folder).glob("*.tar.gz")]
        return {(path, path.stat().st_mtime_ns) for path in paths}

    before = packages()
    run(*command, **variables)
    for path, _ in packages() - before:
        shutil.copy(path, out)


class Build:
    """What the parts of one run share: their folders, and the programs that Cargo compiled."""

    def __init__(self) -> None:
        commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True)
        self.parts = TARGET / "release-parts" / f"{VERSION}-{commit[:12]}"
        self.compiled: dict[str, PartError | None] = {}

    def folder(self, part: str) -> Path:
        return self.parts / part / MACHINE

    def compile(self, package: str, *options: str) -> Path:
        """Runs Cargo once for a package, even if it fails, and returns the output folder."""
        if package not in self.compiled:
            try:
                run("cargo", "build", "--release", "--locked", "-p", package, *options)
                self.compiled[package] = None
            except PartError as error:
                self.compiled[package] = error
        if failure := self.compiled[package]:
            raise failure
        return TARGET / "release"

    def gabiond(self) -> str:
        if prebuilt := os.environ.get("GABIOND"):
            return str(Path(prebuilt).resolve())
        return str(self.compile("gabion-server", "--bin", "gabiond") / "gabiond")


def gabiond(build: Build, out: Path) -> None:
    """gabiond's Debian package and tarball"""
    collect(out, "deb", "tools/deb", "check", GABIOND=build.gabiond())


def clients(build: Build, out: Path) -> None:
    """the wheels, the sdist and the npm tarballs"""
    run("tools/ship/client-packages", out, GABIOND=build.gabiond())


def chart(_build: Build, out: Path) -> None:
    """the Helm chart"""
    run(os.environ.get("HELM") or "helm", "package", "deploy/helm/gabion", "--destination", out)
    # Helm and npm would both name their file gabion-VERSION.tgz.
    (out / f"gabion-{VERSION}.tgz").rename(out / f"gabion-chart-{VERSION}.tgz")


def manual(_build: Build, out: Path) -> None:
    """the manual as a site"""
    run("tools/manual")
    name = f"gabion-manual-{VERSION}"
    with tarfile.open(out / f"{name}.tar.gz", "w:gz") as archive:
        archive.add(TARGET / "manual/site", name)


def envoy(build: Build, out: Path) -> None:
    """the Envoy module's tarball"""
    module = build.compile("gabion-envoy") / "libgabion_envoy.so"
    collect(out, "envoy", "tools/envoy-module", module)


def nginx(_build: Build, out: Path) -> None:
    """the module's packages and tarballs for this distribution's nginx, and install-module"""
    packaged = [row for row in ROWS.values() if row.default and not row.from_sources]
    # Ubuntu's packages are available only on Ubuntu, and Debian's only on Debian.
    own = [row.name for row in packaged
           if row.suite == "system" and row.distribution == fetch.distribution()]
    debian = [row.name for row in packaged if row.suite != "system"]
    collect(out, "nginx-matrix", "tools/matrix", *(own or debian))
    if not own:
        run("tools/matrix", "install-check")
    shutil.copy(ROOT / "tools/install-module", out)


def nginx_upstream(_build: Build, out: Path) -> None:
    """the module's tarballs for the releases of nginx and OpenResty"""
    # The matrix skips an unreachable row unless it is named, and a release must not.
    names = [row.name for row in UPSTREAM]
    run("tools/verify-sources", *names)
    collect(out, "nginx-matrix", "tools/matrix", *names)


def nginx_musl(_build: Build, out: Path) -> None:
    """the module's tarballs for the releases of nginx on musl"""
    names = [row.name for row in UPSTREAM if row.abi == "nginx"]
    target = f"{platform.machine()}-unknown-linux-musl"
    run("tools/verify-sources", *names)
    run("rustup", "target", "add", target)
    collect(out, "nginx-matrix", "tools/matrix", "--target", target, *names)


def nginx_of_image(build: Build, scratch: Path) -> list[str | Path]:
    """The options of release_images.py for the newest stable nginx whose module is built."""
    stable = [row for row in reversed(UPSTREAM)
              if row.abi == "nginx" and int(row.core.split(".")[1]) % 2 == 0]
    for part, row in [("nginx-upstream", stable[0]), ("nginx", ROWS["debian-12"])]:
        tarball = build.folder(part) / f"{pack.title(row)}.tar.gz"
        if not tarball.exists():
            continue
        say(f"the nginx image gets the server of {row.name}")
        run("tar", "-xzf", tarball, "-C", scratch, "--strip-components=1")
        module: list[str | Path] = ["--nginx-module", scratch / "ngx_http_gabion_module.so"]
        try:
            if row.from_packages:
                root = fetch.packages(row)
                return [*module, "--nginx", root / "usr/sbin/nginx", "--nginx-root", root,
                        "--mime-types", root / "etc/nginx/mime.types"]
            made = server.get(row, ROWS)
        except rows.MatrixError as error:
            raise PartError(str(error)) from error
        return [*module, "--nginx", made.nginx,
                "--mime-types", made.folder / "tree/conf/mime.types"]
    raise PartError("the nginx image needs the part nginx-upstream, or the part nginx on Debian")


def images(build: Build, out: Path) -> None:
    """the three images, from the programs of the other parts"""
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)
        options = nginx_of_image(build, scratch)
        run("tools/ship/release_images.py", scratch, VERSION, "--gabiond", build.gabiond(),
            "--envoy", build.compile("gabion-envoy"), *options)
        for image in ["gabiond", "nginx"]:
            run("python3", "-B", f"images/{image}_test.py", scratch / image,
                TEST_TMPDIR=tempfile.mkdtemp(dir=scratch))
        for image in ["gabiond", "nginx", "envoy-module"]:
            run("python3", "images/oci.py", "archive", scratch / image,
                f"localhost/gabion/{image}:{VERSION}",
                out / f"image-{image}-{VERSION}-{platform.machine()}.tar")


# The images follow their modules.
PARTS: dict[str, Callable[[Build, Path], None]] = {
    "gabiond": gabiond,
    "clients": clients,
    "chart": chart,
    "manual": manual,
    "envoy": envoy,
    "nginx": nginx,
    "nginx-upstream": nginx_upstream,
    "nginx-musl": nginx_musl,
    "images": images,
}

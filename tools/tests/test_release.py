"""tools/release and tools/ship/publish, with small fakes of the build scripts and the clients."""

import hashlib
import io
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

# Each fake logs its call, runs its line, and then fails if FAIL names it.
FAKES = {
    "bin/cargo": "",
    "bin/rustup": "",
    "bin/helm": '[ "$1" = push ] || echo chart >"$4/gabion-1.2.3.tgz"',
    "bin/twine": "",
    "bin/npm": '[ "$2" != "known@1.2.3" ] || echo 1.2.3',
    "bin/skopeo": 'cp -r "${4#oci:}" "pushed-${5##*/}"',
    "tools/deb": 'mkdir -p target/deb; echo "$GABIOND" >target/deb/gabiond.deb',
    "tools/ship/client-packages": 'echo "$GABIOND" >"$1/a.whl"; echo npm >"$1/gabion-1.2.3.tgz"',
    "tools/manual": "mkdir -p target/manual/site; echo page >target/manual/site/index.html",
    "tools/envoy-module": "mkdir -p target/envoy; echo module >target/envoy/envoy.tar.gz",
    "tools/verify-sources": "",
    "tools/matrix": 'mkdir -p target/nginx-matrix; echo row >"target/nginx-matrix/row$1.tar.gz"',
}


class Checkout(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory())).resolve()
        self.dist = self.root / "target/dist"
        shutil.copytree(ROOT / "nginx-matrix", self.root / "nginx-matrix")
        for path, line in FAKES.items():
            name = Path(path).name
            self.write(path, f'#!/bin/sh\necho "{name} $*" >>calls\n{line}\n'
                             f'[ "$FAIL" != {name} ]\n').chmod(0o755)
        for path in ["release", "install-module", "ship/release_parts.py", "ship/release_npm.py",
                     "ship/publish"]:
            shutil.copy(ROOT / "tools" / path, self.root / "tools" / path)
        self.write("Cargo.toml", '[workspace.package]\nversion = "1.2.3"\n')
        self.write("calls", "")
        self.git("init")
        self.git("commit", "--allow-empty", "--message", "first")

    def write(self, path, text):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)
        return self.root / path

    def archive(self, name, member, text=""):
        self.dist.mkdir(parents=True, exist_ok=True)
        with tarfile.open(self.dist / name, "w:gz") as archive:
            entry = tarfile.TarInfo(member)
            entry.size = len(text)
            archive.addfile(entry, io.BytesIO(text.encode()))

    def git(self, *words):
        settings = ["user.name=a", "user.email=a@example.com", "commit.gpgsign=false"]
        done = self.call("git", *(w for s in settings for w in ("-c", s)), *words)
        self.assertEqual(done.returncode, 0, done.stderr)

    def call(self, *command, **variables):
        environment = {"PATH": f"{self.root}/bin:{os.environ['PATH']}", **variables}
        return subprocess.run(command, cwd=self.root, env=environment, capture_output=True,
                              text=True, check=False)

    def calls(self, program):
        lines = (self.root / "calls").read_text().splitlines()
        return [line for line in lines if line.startswith(program + " ")]


class Release(Checkout):
    def release(self, *parts, status=0, **variables):
        done = self.call("tools/release", *parts, **variables)
        self.assertEqual(done.returncode, status, done.stderr)
        return done.stderr

    def files(self):
        """The files of the release, once sha256sum agrees that it lists exactly those."""
        checked = subprocess.check_output(["sha256sum", "-c", "SHA256SUMS"], cwd=self.dist)
        listed = set(re.findall(r"(.*): OK", checked.decode()))
        self.assertEqual(listed | {"SHA256SUMS"}, {path.name for path in self.dist.iterdir()})
        return listed

    def test_without_names_every_part_is_tried_and_gabiond_is_compiled_once(self):
        # The fake matrix makes no module, so only the images cannot be built.
        said = self.release(status=1)
        self.assertEqual(set(re.findall(r"the part (\S+) was not built", said)), {"images"})
        self.assertLess({"gabiond.deb", "a.whl", "gabion-1.2.3.tgz", "gabion-chart-1.2.3.tgz",
                         "gabion-manual-1.2.3.tar.gz", "envoy.tar.gz", "install-module",
                         "row--target.tar.gz"}, self.files())
        self.assertEqual(sum("gabion-server" in call for call in self.calls("cargo")), 1)
        for name in ["gabiond.deb", "a.whl"]:
            self.assertEqual((self.dist / name).read_text(),
                             f"{self.root}/target/release/gabiond\n")

    def test_a_prebuilt_gabiond_is_not_compiled(self):
        self.release("clients", GABIOND="mine")
        self.assertEqual((self.dist / "a.whl").read_text(), f"{self.root}/mine\n")
        self.assertEqual(self.calls("cargo"), [])

    def test_a_failed_compilation_is_not_repeated(self):
        self.release("gabiond", "clients", "chart", status=1, FAIL="cargo")
        self.assertEqual(len(self.calls("cargo")), 1)
        self.assertEqual(self.files(), {"gabion-chart-1.2.3.tgz"})

    def test_a_failed_part_leaves_neither_its_new_files_nor_its_old_ones(self):
        self.release("clients")
        said = self.release("clients", "envoy", status=1, FAIL="client-packages")
        self.assertIn("the part clients was not built", said.splitlines()[-1])
        self.assertEqual(self.files(), {"envoy.tar.gz"})

    def test_an_old_file_beside_a_scripts_output_is_left_out(self):
        self.write("target/deb/gabiond_0.1.0.deb", "old")
        self.release("gabiond")
        self.assertEqual(self.files(), {"gabiond.deb"})

    def test_parts_of_another_commit_are_left_out(self):
        self.release("gabiond")
        self.git("commit", "--allow-empty", "--message", "second")
        self.assertIn("no part of this commit", self.release("checksums", status=1))
        self.assertFalse(self.dist.exists())

    def test_parts_of_several_runs_and_machines_are_gathered(self):
        self.release("clients")
        self.release("envoy")
        [part] = self.root.glob("target/release-parts/*/clients")
        self.write(part / "arm/b.whl", "wheel")
        for machine in part.iterdir():
            about = json.dumps({"name": "gabion", "optionalDependencies": {machine.name: "1.2.3"}})
            self.archive(machine / "gabion-1.2.3.tgz", "package/package.json", about)
        self.release("checksums")
        with tarfile.open(self.dist / "gabion-1.2.3.tgz") as archive:
            about = json.load(archive.extractfile("package/package.json"))
        self.assertEqual(about["optionalDependencies"], {m.name: "1.2.3" for m in part.iterdir()})
        self.assertEqual(self.files(), {"a.whl", "b.whl", "gabion-1.2.3.tgz", "envoy.tar.gz"})
        self.write(part / "arm/envoy.tar.gz", "another file")
        self.assertIn("same name", self.release("checksums", status=1))

    def test_an_unknown_part_changes_nothing(self):
        self.release("envoy")
        self.assertIn("no part chrat", self.release("gabiond", "chrat", status=2))
        self.assertEqual(self.files(), {"envoy.tar.gz"})

    def test_the_workflow_builds_every_part(self):
        parts = re.findall(r"^    ([a-z-]+)  ", self.call("tools/release", "-h").stdout, re.M)
        workflow = (ROOT / ".github/workflows/release.yml").read_text()
        named = " ".join(re.findall(r"(?:run: \./tools/release|parts:) ([a-z -]+)", workflow))
        self.assertEqual(set(named.split()), {*parts, "checksums"})


class Publish(Checkout):
    def setUp(self):
        super().setUp()
        self.archive("a.whl", "a")
        self.archive("sdist.tar.gz", "a/PKG-INFO")
        self.archive("module.tar.gz", "a/README")
        self.archive("chart.tgz", "gabion/Chart.yaml")
        for name, more in [("a", {"optionalDependencies": {}}), ("b", {}), ("known", {})]:
            about = json.dumps({"name": name, "version": "1.2.3", **more})
            self.archive(f"{name}.tgz", "package/package.json", about)
        self.write_sums()

    def write_sums(self):
        subprocess.run("rm -f SHA256SUMS; sha256sum -- * >../sums; mv ../sums SHA256SUMS",
                       shell=True, cwd=self.dist, check=True)

    def publish(self, *words, status=0):
        done = self.call("tools/ship/publish", "target/dist", *words)
        self.assertEqual(done.returncode, status, done.stderr)
        return done.stderr

    def test_each_registry_gets_only_its_own_files(self):
        self.archive("unlisted.whl", "a")
        for words in [["pypi"], ["npm"], ["chart", "registry.example/a"]]:
            self.publish(*words)
        for program, names in [("twine", ["a.whl", "sdist.tar.gz"]), ("helm", ["chart.tgz"]),
                               ("npm publish", ["b.tgz", "a.tgz"])]:
            self.assertEqual(re.findall(r"/dist/(\S+)", " ".join(self.calls(program))), names)

    def test_a_changed_file_or_a_missing_part_uploads_nothing(self):
        self.assertIn("has no image", self.publish("images", "registry.example/a", status=1))
        self.write("target/dist/a.whl", "changed")
        self.assertIn("differs from its checksum", self.publish("pypi", status=1))
        self.assertEqual((self.root / "calls").read_text(), "")

    def test_one_tag_names_both_architectures(self):
        oci = [sys.executable, ROOT / "images/oci.py"]
        for architecture in ["amd64", "arm64"]:
            self.write("config", json.dumps({"architecture": architecture, "config": {}}))
            self.call(*oci, "image", architecture, "config", "Cargo.toml")
            self.call(*oci, "archive", architecture, "localhost/gabion/gabiond:1.2.3",
                      self.dist / f"image-gabiond-1.2.3-{architecture}.tar")
        self.write_sums()
        self.publish("images", "registry.example/a")
        layout = self.root / "pushed-gabiond:1.2.3"

        def blob(descriptor):
            data = (layout / "blobs" / descriptor["digest"].replace(":", "/")).read_bytes()
            self.assertEqual("sha256:" + hashlib.sha256(data).hexdigest(), descriptor["digest"])
            return json.loads(data)

        [index] = json.loads((layout / "index.json").read_text())["manifests"]
        self.assertEqual([(m["platform"]["architecture"], blob(blob(m)["config"])["architecture"])
                          for m in blob(index)["manifests"]], [("amd64",) * 2, ("arm64",) * 2])


class Images(unittest.TestCase):
    def test_a_library_from_outside_the_system_s_folders_is_found_beside_libc(self):
        out = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (out / "seven.c").write_text("int seven(void) { return 7; }")
        (out / "main.c").write_text("int seven(void); int main(void) { return seven(); }")
        (out / "root").mkdir()
        for command in [
            ["cc", "-shared", "-o", "libseven.so", "seven.c"],
            ["cc", "-o", "main", "main.c", "-L.", "-lseven"],
            [sys.executable, ROOT / "images/oci.py", "layer", "a.tar", "--program", "main", "main"],
            ["tar", "-xf", "a.tar", "-C", "root"],
        ]:
            subprocess.run(command, cwd=out, env={**os.environ, "LD_LIBRARY_PATH": out}, check=True)
        (out / "libseven.so").unlink()
        [libc] = (out / "root").rglob("libc.so.6")
        ran = subprocess.run(out / "root/main", env={"LD_LIBRARY_PATH": libc.parent}, check=False)
        self.assertEqual(ran.returncode, 7)

    def test_each_image_of_the_build_file_has_its_entry_point_and_its_version(self):
        out = Path(self.enterContext(tempfile.TemporaryDirectory()))
        program = shutil.which("true")
        for name in ["libgabion_envoy.so", "copy-module"]:
            shutil.copy(program, out / name)
        options = [word for option in ["--gabiond", "--nginx", "--nginx-module", "--mime-types"]
                   for word in (option, program)]
        subprocess.run([ROOT / "tools/ship/release_images.py", out, "1.2.3", "--envoy", out,
                        *options], check=True)
        for name in ["gabiond", "nginx", "envoy-module"]:
            root = out / f"{name}-root"
            image = json.loads(subprocess.check_output(
                [sys.executable, ROOT / "images/oci.py", "unpack", out / name, root]))
            config = image["config"]
            self.assertEqual(image["architecture"] == "arm64", platform.machine() == "aarch64")
            self.assertEqual(config["Labels"]["org.opencontainers.image.version"], "1.2.3")
            self.assertTrue(os.access(f"{root}{config['Entrypoint'][0]}", os.X_OK), name)
            self.assertIn(config["User"], (root / "etc/passwd").read_text())
            if name != "envoy-module":
                self.assertEqual(config["Env"], ["STATE_DIRECTORY=/var/lib/gabion"])
                self.assertEqual(config["Volumes"], {"/var/lib/gabion": {}})
                self.assertTrue((root / "var/lib/gabion").is_dir(), name)

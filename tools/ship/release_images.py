#!/usr/bin/env python3
"""Makes the images of images/BUILD.bazel from programs that are already compiled.

Bazel would compile every program a second time, and the images would then differ from the
packages. This script reads the layers and settings from that file, so that they have one
definition, and gives them to images/oci.py as the rules in oci.bzl and nginx.bzl do.
"""

import argparse
import ast
import json
import platform
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}

Target = dict[str, Any]


def read_targets(version: str) -> dict[str, Target]:
    """The attributes of each target by its label. A BUILD file has Python's syntax."""
    names = {"VERSION": version, "_ARCHITECTURE": ARCHITECTURES[platform.machine()], "_MANUAL": ""}

    class Constants(ast.NodeTransformer):
        def visit_Name(self, node: ast.Name) -> ast.Constant:
            return ast.Constant(names[node.id])

        def visit_BinOp(self, node: ast.BinOp) -> ast.Constant:
            return ast.Constant(self.visit(node.left).value + self.visit(node.right).value)

    targets = {}
    for statement in ast.parse((ROOT / "images/BUILD.bazel").read_text(encoding="utf-8")).body:
        match statement:
            case ast.Assign([ast.Name(name)], ast.Constant(str(text))):
                names[name] = text
            case ast.Expr(ast.Call(ast.Name("oci_layer" | "oci_image"), _, keywords)):
                target = {str(keyword.arg): ast.literal_eval(Constants().visit(keyword.value))
                          for keyword in keywords}
                targets[":" + target["name"]] = target
    return targets


def layer_options(layer: Target, built: dict[str, Path]) -> list[str | Path]:
    options: list[str | Path] = ["--strip"] if layer.get("strip", True) else []
    for folder, mode in layer.get("folders", {}).items():
        options += ["--folder", folder, mode]
    for path, target in layer.get("links", {}).items():
        options += ["--link", target, path]
    for label, path in layer.get("files", {}).items():
        source = ROOT / label[3:] if label.startswith("//:") else ROOT / "images" / label
        options += ["--file", built.get(label, source), path]
    for label, path in layer.get("programs", {}).items():
        options += ["--program", built[label], path]
    return options


def nginx_layer_options(given: argparse.Namespace) -> list[str | Path]:
    return [
        "--strip", "--root", given.nginx_root,
        "--program", given.nginx, "/usr/sbin/nginx",
        "--program", given.nginx_module, "/usr/lib/nginx/modules/ngx_http_gabion_module.so",
        "--file", given.mime_types, "/etc/nginx/mime.types",
        "--file", ROOT / "images/nginx.conf", "/etc/nginx/nginx.conf",
        "--file", ROOT / "images/index.html", "/usr/share/nginx/html/index.html",
        "--file", ROOT / "LICENSE", "/usr/share/doc/gabion/copyright",
        "--file", ROOT / "THIRD-PARTY-NOTICES", "/usr/share/doc/gabion/THIRD-PARTY-NOTICES",
    ]


def configuration(image: Target) -> dict[str, Any]:
    return {
        "architecture": image["architecture"],
        "config": {
            "Cmd": image.get("cmd"),
            "Entrypoint": image["entrypoint"],
            "Env": image.get("env", []),
            "ExposedPorts": {port: {} for port in image.get("ports", [])},
            "Labels": image["labels"],
            "StopSignal": image.get("stop_signal", "SIGTERM"),
            "User": image["user"],
            "Volumes": {path: {} for path in image.get("volumes", [])},
            "WorkingDir": "/",
        },
    }


def run(script: str, *arguments: str | Path) -> None:
    if subprocess.run([sys.executable, ROOT / script, *arguments], check=False).returncode:
        sys.exit(f"error: {script} failed")


def make_images(given: argparse.Namespace, scratch: Path) -> None:
    targets = read_targets(given.version)
    built = {
        ":ca_roots": scratch / "ca_roots.crt",
        "//rust/gabiond": given.gabiond,
        "//rust/envoy": given.envoy / "libgabion_envoy.so",
        "//rust/envoy:copy-module": given.envoy / "copy-module",
    }
    run("images/ca_roots.py", built[":ca_roots"])
    for name in ["gabiond", "nginx", "envoy-module"]:
        image = targets[":" + name]
        layers = []
        for label in image["layers"]:
            layers.append(scratch / f"{label[1:]}.tar")
            if label == ":nginx_layer":
                options = nginx_layer_options(given)
            else:
                options = layer_options(targets[label], built)
            run("images/oci.py", "layer", layers[-1], *options)
        (scratch / "config.json").write_text(json.dumps(configuration(image)), encoding="utf-8")
        run("images/oci.py", "image", given.out / name, scratch / "config.json", *layers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="gets one OCI layout for each image")
    parser.add_argument("version")
    parser.add_argument("--envoy", type=Path, required=True, help="Cargo's output folder")
    for option in ["--gabiond", "--nginx", "--nginx-module", "--mime-types"]:
        parser.add_argument(option, type=Path, required=True)
    parser.add_argument("--nginx-root", default="", help="has nginx's libraries, if not the system")
    with tempfile.TemporaryDirectory() as scratch:
        make_images(parser.parse_args(), Path(scratch))


if __name__ == "__main__":
    main()

"""Cross-compiles a source row for musl or another processor, with zig as the C toolchain.

The server is a minimal nginx for smoke tests. It runs on Debian's build of the target's C library,
under qemu-user when the processor differs.
"""

import os
import platform
import shlex
import shutil
import subprocess
from pathlib import Path

from . import fetch
from .rows import Row

GLIBC = "2.28"
PCRE = "10.42"
SUITE = "bookworm"
DEBIAN_ARCH = {"x86_64": "amd64", "aarch64": "arm64"}

# zig rejects two arguments that Rust's tools add. nginx's configure runs each test program that it
# compiles, so that program is replaced by a script that can run here.
COMPILER = """#!/usr/bin/env bash
args=()
for arg; do
    case "$arg" in --target=* | -Wl,--fix-cortex*) ;; *) args+=("$arg") ;; esac
done
zig cc -target {target} -fno-sanitize=undefined "${{args[@]}}" || exit
if [[ " $* " = *" -o objs/autotest "* ]]; then
    mv objs/autotest objs/autotest.bin
    cp "$(dirname "$0")/run" objs/autotest
fi
"""


def check_tools(row: Row) -> None:
    tools = {"zig": "install Zig 0.15"}
    if row.arch != platform.machine():
        tools[f"qemu-{row.arch}-static"] = "install qemu-user-static"
    for tool, fix in tools.items():
        if not shutil.which(tool):
            raise row.fail(f"{tool} is not in PATH", fix)


def from_debian(row: Row, script: str, folder: Path) -> None:
    done = fetch.in_lib(script, str(folder))
    if done.returncode:
        raise row.fail(f"cannot get Debian's packages: {fetch.last_line(done.stderr)}",
                       "cross-compile on Debian, or use images/module.Dockerfile")


def launcher(row: Row) -> str:
    """A script that runs the target program named like itself with `.bin` appended."""
    root = fetch.CACHE / str(row.target)
    packages = "musl" if row.libc == "musl" else "libc6"
    from_debian(row, f'DEB_ARCH={DEBIAN_ARCH[row.arch]} unpack_debs "$1" {SUITE} {packages}', root)
    lib = root / f"lib/{row.arch}-linux-{row.libc}"
    loader = lib / "libc.so" if row.libc == "musl" else next(lib.glob("ld-linux*"))
    qemu = [] if row.arch == platform.machine() else [f"qemu-{row.arch}-static"]
    command = shlex.join([*qemu, str(loader), "--library-path", str(lib)])
    return f'#!/bin/sh\nexec {command} "$0.bin" "$@"\n'


def toolchain(row: Row) -> Path:
    """The compiler's path. Rows share it, so that Cargo reuses their dependencies."""
    check_tools(row)
    folder = fetch.CACHE / f"{row.target}-tools"
    folder.mkdir(parents=True, exist_ok=True)
    target = f"{row.arch}-linux-" + ("musl -dynamic" if row.libc == "musl" else f"gnu.{GLIBC}")
    for name, text in (("cc", COMPILER.format(target=target)), ("run", launcher(row))):
        (folder / name).write_text(text, encoding="utf-8")
        (folder / name).chmod(0o755)
    return folder / "cc"


def pcre_command(row: Row, cc: Path, folder: Path) -> list[str]:
    """Unpacks PCRE2 into `folder`; the command, run there, builds its static library."""
    downloads = fetch.CACHE / "orig" / SUITE
    archive = downloads / f"pcre2_{PCRE}.orig.tar.gz"
    if not archive.is_file():
        from_debian(row, f'orig_source "$1" {SUITE} pcre2 {PCRE}', downloads)
    folder.mkdir()
    script = """tar -xf "$1" --strip-components=2 --wildcards '*/src'
        for file in *.generic *.dist; do mv "$file" "${file%.*}"; done
        for file in pcre2_*.c; do
            # Programs, and files that others include.
            case "$file" in *dftables* | *fuzz* | *jit_[mt]* | *printint* | *ucpt*) continue ;; esac
            "$2" -O0 -fPIC -DHAVE_CONFIG_H -DPCRE2_CODE_UNIT_WIDTH=8 -c "$file" -o "$file.o"
        done
        ar rcs libpcre2-8.a ./*.o"""
    return ["bash", "-ec", script, "pcre", str(archive), str(cc)]


def configure_options(row: Row, cc: Path, pcre: Path) -> list[str]:
    """Leaves out what needs OpenSSL, zlib or crypt; --with-compat keeps the structures the same."""
    kept = [option for option in row.configure if option != "--with-http_ssl_module"]
    return [*kept, f"--with-cc={cc}", f"--with-cc-opt=-O0 -Wno-error -I{pcre}",
            f"--with-ld-opt=-L{pcre}", "--without-http_gzip_module",
            "--without-http_auth_basic_module"]


def cargo_env(row: Row, pcre: Path) -> dict[str, str]:
    cc = str(toolchain(row))
    search = subprocess.run([cc, "-E", "-v", "-xc", os.devnull], capture_output=True, text=True,
                            cwd="/", check=False).stderr
    listed = search.partition("<...> search starts here:")[2].splitlines()
    includes = [f"-isystem{Path('/', line.strip())}" for line in listed if "/libc/include" in line]
    if row.libc == "gnu":
        includes.append(f"-D__GLIBC_MINOR__={GLIBC.split('.')[1]}")
    name = str(row.target).replace("-", "_")
    return {
        f"CC_{name}": cc,
        f"AR_{name}": "ar",
        f"CARGO_TARGET_{name.upper()}_LINKER": cc,
        f"BINDGEN_EXTRA_CLANG_ARGS_{name}": shlex.join(["-nostdlibinc", f"-I{pcre}", *includes]),
    }

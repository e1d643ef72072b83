"""Goes from a built package to a shared limit and the console: first_steps.py python|node.

The suite `clients` runs it in a fresh Debian root, beside a copy of the checkout's `docs` and
`packages`, and the folder `dist`.
"""

import os
import shutil
import subprocess
import sys
import time

from servers import GUIDE, HERE, App, Site, get, guide_block, is_running, node, uvicorn, wait_for

DIST = HERE.parent.parent / "dist"
# The limit of the guide's first examples.
LIMIT = 5


def run(site, *command):
    subprocess.run(command, cwd=site.folder, check=True)


def install_as_the_guide_says(site, program):
    [line] = [line for line in GUIDE.read_text().splitlines() if line.startswith(f"{program} inst")]
    if os.uname().machine == "aarch64":
        line = line.replace("x64", "arm64")
    (site.folder / "dist").symlink_to(DIST)
    run(site, "sh", "-c", f"PATH=venv/bin:$PATH {line} >/dev/null")


def assert_has_notices(folder):
    for name in ("LICENSE", "THIRD-PARTY-NOTICES"):
        assert (folder / name).stat().st_size > 0, name


def install_python(site):
    """Returns gabiond, and the command that serves the application."""
    programs = site.folder / "venv/bin"
    run(site, "python3", "-m", "venv", "venv")
    install_as_the_guide_says(site, "pip")
    [licences] = site.folder.glob("venv/lib/*/site-packages/gabion-*.dist-info/licenses")
    assert_has_notices(licences)
    (site.folder / "app.py").write_text(guide_block(GUIDE, "FastAPI()"))
    return programs / "gabiond", uvicorn("app:app", python=programs / "python")


def install_node(site):
    (site.folder / "package.json").write_text("{}")
    install_as_the_guide_says(site, "npm")
    [platform_package] = site.folder.glob("node_modules/gabion-linux-*")
    assert_has_notices(platform_package)
    (site.folder / "app.mjs").write_text(guide_block(GUIDE, "express()"))
    return site.folder / "node_modules/.bin/gabiond", node("app.mjs")


def wait_for_room_in_the_minute():
    """The requests must fall into one window. Returns the wait, which a user would not have."""
    start = time.monotonic()
    wait_for("the next minute", lambda: time.time() % 60 < 30)
    return time.monotonic() - start


def check_shared_limit(apps):
    responses = [apps[n % 2].get() for n in range(LIMIT + 10)]
    statuses = [response.status for response in responses]
    assert statuses == [200] * LIMIT + [429] * 10, (statuses, [app.log() for app in apps])
    assert responses[0].getheader("x-ratelimit-remaining") == str(LIMIT - 1)
    assert int(responses[-1].getheader("retry-after")) > 0


def check_console(site, program):
    command = [program, "console", "--member", "app:shop"]
    env = os.environ | {"STATE_DIRECTORY": str(site.folder / "state")}
    link = subprocess.check_output(command, env=env, text=True).strip()
    admin, token = link.removeprefix("http://").split("/ui/#token=")
    page = get(admin, "/ui/")
    assert page.status == 200 and "text/html" in page.getheader("content-type"), page.text
    state = get(admin, "/ui/state").text
    assert "app.hello" in state or "5-per-minute" in state, state
    wait_for("the client", lambda: "127.0.0.1" in get(admin, "/denied", gabion_token=token).text)


def check_other_python_packages(site):
    """The wheel and the sources for other platforms have the client, and no gabiond."""
    programs = site.folder / "venv/bin"
    for pattern in ("gabion-*-any.whl", "gabion-*.tar.gz"):
        [package] = DIST.glob(pattern)
        run(site, programs / "pip", "install", "--quiet", "--no-deps", "--force-reinstall", package)
        run(site, programs / "python", "-c", "import gabion.asgi, gabion.wsgi, gabion.fastapi")
        assert not (programs / "gabiond").exists()


def check_node_without_binary(site):
    [platform_package] = site.folder.glob("node_modules/gabion-linux-*")
    shutil.rmtree(platform_package)
    done = subprocess.run([site.folder / "node_modules/.bin/gabiond"], capture_output=True)
    assert done.returncode == 1 and platform_package.name.encode() in done.stderr, done


def main(language):
    install, check_without_binary = {
        "python": (install_python, check_other_python_packages),
        "node": (install_node, check_node_without_binary),
    }[language]
    assert not any(map(shutil.which, ["cargo", "rustc", "cc", "gabiond"])), "the root is not fresh"
    with Site() as site:
        start = time.monotonic()
        program, server = install(site)
        installed_s = time.monotonic() - start
        waited_s = wait_for_room_in_the_minute()
        apps = [App(site, server, "") for _ in range(2)]
        check_shared_limit(apps)
        check_console(site, program)
        total_s = time.monotonic() - start - waited_s
        [daemon] = site.daemons()
        for app in apps:
            app.stop()
        assert not is_running(daemon), "gabiond outlived its last worker"
        check_without_binary(site)
    print(f"{language}: {total_s:.1f} s to a shared limit and the console, "
          f"of which {installed_s:.1f} s to install")


if __name__ == "__main__":
    main(sys.argv[1])

"""The layer of nginx: a server of //nginx-matrix, its distribution's libraries, and the module."""

load("@host_rust//:env.bzl", "HOST_ENV")
load("@nginx_matrix//:rows.bzl", "ROWS")

# Debian's nginx where its packages are available. Elsewhere, the last reachable stable release of
# the list, with the libraries of the build host.
_CANDIDATES = ["debian-12"] + [
    name
    for name in reversed(ROWS.keys())
    if name.startswith("nginx-") and int(name.split(".")[1]) % 2 == 0
]

ROW = ([name for name in _CANDIDATES if not ROWS[name]["reason"]] + _CANDIDATES)[0]

AVAILABLE = not ROWS[ROW]["reason"]

ROOT = ROWS[ROW]["root"]

def _nginx_layer_impl(ctx):
    out = ctx.actions.declare_file(ctx.label.name + ".tar")
    server, module = ctx.files.server[0], ctx.files.module[0]
    arguments = ctx.actions.args()
    arguments.add_all([ctx.file._tool, "layer", out, "--strip", "--root", ROOT])

    # The server of the matrix is told where ROOT's libraries are on this machine; the image gets the
    # distribution's own.
    nginx = ROOT + "/usr/sbin/nginx" if ROOT else server.path + "/nginx"
    conf = ROOT + "/etc/nginx" if ROOT else server.path + "/tree/conf"
    arguments.add_all(["--program", nginx, "/usr/sbin/nginx"])
    arguments.add_all([
        "--program",
        module.path + "/ngx_http_gabion_module.so",
        "/usr/lib/nginx/modules/ngx_http_gabion_module.so",
    ])
    arguments.add_all(["--file", conf + "/mime.types", "/etc/nginx/mime.types"])
    arguments.add_all(["--file", ctx.file.configuration, "/etc/nginx/nginx.conf"])
    arguments.add_all(["--file", ctx.file.page, "/usr/share/nginx/html/index.html"])
    arguments.add_all(["--file", ctx.file.licence, "/usr/share/doc/gabion/copyright"])
    arguments.add_all(["--file", ctx.file._notices, "/usr/share/doc/gabion/THIRD-PARTY-NOTICES"])
    ctx.actions.run(
        arguments = [arguments],
        env = HOST_ENV,
        executable = "python3",
        inputs = [
            ctx.file._notices,
            ctx.file._tool,
            ctx.file.configuration,
            ctx.file.licence,
            ctx.file.page,
            module,
            server,
        ],
        mnemonic = "OciLayer",
        outputs = [out],
        progress_message = "Layer %{label}",
    )
    return [DefaultInfo(files = depset([out]))]

nginx_layer = rule(
    attrs = {
        "configuration": attr.label(
            allow_single_file = True,
            mandatory = True,
        ),
        "licence": attr.label(
            allow_single_file = True,
            mandatory = True,
        ),
        "module": attr.label(mandatory = True),
        "page": attr.label(
            allow_single_file = True,
            mandatory = True,
        ),
        "server": attr.label(mandatory = True),
        "_notices": attr.label(allow_single_file = True, default = "//:THIRD-PARTY-NOTICES"),
        "_tool": attr.label(
            allow_single_file = True,
            default = "//images:oci.py",
        ),
    },
    doc = "A layer: a tar file.",
    implementation = _nginx_layer_impl,
)

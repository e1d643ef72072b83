"""OCI images without a daemon: layers that are plain tar files, and a layout folder around them.

Both are made by images/oci.py (Python's standard library) and hold no time of day, user or path of
the machine, so that two builds give the same bytes.
"""

load("@host_rust//:env.bzl", "HOST_ENV")

def _layer_impl(ctx):
    out = ctx.actions.declare_file(ctx.label.name + ".tar")
    arguments = ctx.actions.args()
    arguments.add(ctx.file._tool)
    arguments.add("layer")
    arguments.add(out)
    for folder, mode in ctx.attr.folders.items():
        arguments.add_all("--folder", [folder, mode])
    for path, target in ctx.attr.links.items():
        arguments.add_all("--link", [target, path])
    inputs = []
    for attribute, option in [(ctx.attr.files, "--file"), (ctx.attr.programs, "--program")]:
        for target, path in attribute.items():
            files = target.files.to_list()
            if len(files) != 1:
                fail("%s: a layer takes targets of one file" % target.label)
            inputs.append(files[0])
            arguments.add_all(option, [files[0], path])
    if ctx.attr.strip:
        arguments.add("--strip")
    ctx.actions.run(
        arguments = [arguments],
        env = HOST_ENV,
        executable = "python3",
        inputs = inputs + [ctx.file._tool],
        mnemonic = "OciLayer",
        outputs = [out],
        progress_message = "Layer %{label}",
    )
    return [DefaultInfo(files = depset([out]))]

oci_layer = rule(
    attrs = {
        "files": attr.label_keyed_string_dict(
            allow_files = True,
            doc = "Files, and where they are in the image; readable by everyone.",
        ),
        "folders": attr.string_dict(doc = "Empty folders, and their modes in octal."),
        "links": attr.string_dict(doc = "Symbolic links, and their targets."),
        "programs": attr.label_keyed_string_dict(
            allow_files = True,
            doc = "Programs and where they are. The shared libraries that they need, and their " +
                  "loader, come with them, from the system that builds.",
        ),
        "strip": attr.bool(
            default = True,
            doc = "Leaves symbols and debug information out of programs.",
        ),
        "_tool": attr.label(
            allow_single_file = True,
            default = "//images:oci.py",
        ),
    },
    doc = "A layer: a tar file.",
    implementation = _layer_impl,
)

def _ca_roots_impl(ctx):
    out = ctx.actions.declare_file(ctx.label.name + ".crt")
    ctx.actions.run(
        arguments = [ctx.file._tool.path, out.path],
        env = HOST_ENV,
        executable = "python3",
        inputs = [ctx.file._tool],
        mnemonic = "CaRoots",
        outputs = [out],
    )
    return [DefaultInfo(files = depset([out]))]

ca_roots = rule(
    attrs = {
        "_tool": attr.label(
            allow_single_file = True,
            default = "//images:ca_roots.py",
        ),
    },
    doc = "The public CA certificates of the system that builds, as one PEM file.",
    implementation = _ca_roots_impl,
)

def _image_impl(ctx):
    out = ctx.actions.declare_directory(ctx.label.name)
    config = ctx.actions.declare_file(ctx.label.name + ".json")
    ctx.actions.write(config, json.encode({
        "architecture": ctx.attr.architecture,
        "config": {
            "Cmd": ctx.attr.cmd,
            "Entrypoint": ctx.attr.entrypoint,
            "Env": ctx.attr.env,
            "ExposedPorts": {port: {} for port in ctx.attr.ports},
            "Labels": ctx.attr.labels,
            "StopSignal": ctx.attr.stop_signal,
            "User": ctx.attr.user,
            "Volumes": {path: {} for path in ctx.attr.volumes},
            "WorkingDir": "/",
        },
    }))
    arguments = ctx.actions.args()
    arguments.add(ctx.file._tool)
    arguments.add("image")
    arguments.add(out.path)
    arguments.add(config)
    arguments.add_all(ctx.files.layers)
    ctx.actions.run(
        arguments = [arguments],
        env = HOST_ENV,
        executable = "python3",
        inputs = ctx.files.layers + [config, ctx.file._tool],
        mnemonic = "OciImage",
        outputs = [out],
        progress_message = "Image %{label}",
    )
    return [DefaultInfo(
        files = depset([out]),
        runfiles = ctx.runfiles([out]),
    )]

oci_image = rule(
    attrs = {
        "architecture": attr.string(mandatory = True),
        "cmd": attr.string_list(doc = "Arguments, when whoever runs it gives none."),
        "entrypoint": attr.string_list(mandatory = True),
        "env": attr.string_list(doc = "Variables, as NAME=VALUE."),
        "labels": attr.string_dict(mandatory = True),
        "layers": attr.label_list(
            allow_files = [".tar"],
            mandatory = True,
        ),
        "ports": attr.string_list(doc = "Such as 8081/tcp."),
        "stop_signal": attr.string(default = "SIGTERM"),
        "user": attr.string(
            doc = "UID:GID, in numbers: so that a cluster can see that it is not root.",
            mandatory = True,
        ),
        "volumes": attr.string_list(doc = "Folders for which the runtime makes a volume."),
        "_tool": attr.label(
            allow_single_file = True,
            default = "//images:oci.py",
        ),
    },
    doc = "An OCI image layout: a folder that skopeo, podman and others read.",
    implementation = _image_impl,
)

"""Macros that build and test a crate. Every crate has the same targets:

    //rust/CRATE:CRATE           the library
    //rust/CRATE:unit_test       the tests inside it
    //rust/CRATE:NAME_test       tests/NAME.rs, for every such file
    //rust/CRATE:it_test         tests/it/main.rs and its modules
    //rust/CRATE:example_NAME    examples/NAME.rs, for every such file
    //rust/CRATE:clippy          clippy over the library and its unit tests
    //rust/CRATE:srcs            its sources
"""

load("@crates//:defs.bzl", "all_crate_deps")
load("@rules_rust//cargo:defs.bzl", "cargo_build_script")
load("@rules_rust//rust:defs.bzl", "rust_binary", "rust_clippy", "rust_library", "rust_shared_library", "rust_test")

# The version in the root Cargo.toml; tools/tidy checks that they match.
VERSION = "0.5.0"

# The minimum Rust version, also from there, so that clippy suggests nothing newer.
_RUST_VERSION = "1.100"

# Crates are optimised a little even in quick builds: their tests take millions of steps. All checks
# stay on.
FLAGS = select({
    "//tools/bazel:fastbuild": [
        "-Copt-level=1",
        "-Cdebug-assertions=on",
        "-Coverflow-checks=on",
    ],
    "//conditions:default": [],
})

def _env():
    return {
        # Tests find the tree's files from here, since Bazel runs them at its root; a whole path would
        # be the sandbox's, and another one in each build.
        "CARGO_MANIFEST_DIR": native.package_name(),
        "CARGO_PKG_RUST_VERSION": _RUST_VERSION,
    }

def room(
        name,
        crate_name,
        deps = [],
        crate_features = [],
        compile_data = [],
        build_data = None,
        exclude = [],
        test_data = [],
        test_deps = [],
        test_env = {}):
    """The library of a crate, its unit tests, and clippy.

    Args:
      name: the crate's directory.
      crate_name: as Rust code names it.
      deps: libraries of other workspace crates. Third-party crates come from Cargo.toml.
      crate_features: the Cargo features to enable.
      compile_data: files that the code includes.
      build_data: files that build.rs reads; None where there is no build.rs.
      exclude: files of src that belong to binaries.
      test_data: files that the unit tests read.
      test_deps: libraries of workspace crates that only the unit tests use.
      test_env: variables that the unit tests read.
    """
    if build_data != None:
        cargo_build_script(
            name = "build_script",
            srcs = ["build.rs"],
            crate_root = "build.rs",
            data = build_data,
            version = VERSION,
            deps = all_crate_deps(build = True),
            proc_macro_deps = all_crate_deps(build_proc_macro = True),
        )

    # For tests that check guides against the sources, and for the per-nginx module builds.
    native.filegroup(
        name = "srcs",
        srcs = native.glob(["src/**"]),
        visibility = [
            "//nginx-matrix:__subpackages__",
            "//rust:__subpackages__",
        ],
    )
    rust_library(
        name = name,
        srcs = native.glob(
            ["src/**/*.rs"],
            exclude = ["src/main.rs", "src/bin/**"] + exclude,
        ),
        compile_data = compile_data,
        crate_features = crate_features,
        crate_name = crate_name,
        proc_macro_deps = all_crate_deps(proc_macro = True),
        rustc_env = _env(),
        rustc_flags = FLAGS,
        version = VERSION,
        # tools/tidy checks which crate may depend on which.
        visibility = ["//visibility:public"],
        deps = deps + all_crate_deps(normal = True) +
               ([":build_script"] if build_data != None else []),
    )
    rust_test(
        name = "unit_test",
        crate = ":" + name,
        compile_data = compile_data,
        crate_features = crate_features,
        data = test_data,
        env = test_env,
        proc_macro_deps = all_crate_deps(proc_macro_dev = True),
        rustc_env = _env(),
        rustc_flags = FLAGS,
        deps = test_deps + all_crate_deps(normal_dev = True),
    )
    rust_clippy(
        name = "clippy",
        testonly = True,
        deps = [":" + name, ":unit_test"],
    )

def shared_library(name, crate_name, link_arg, deps):
    """A crate that another program loads, and its sources."""
    native.filegroup(
        name = "srcs",
        srcs = native.glob(["src/**"]),
        visibility = ["//nginx-matrix:__subpackages__"],
    )
    rust_shared_library(
        name = name,
        srcs = native.glob(["src/**/*.rs"], exclude = ["src/bin/**"]),
        crate_name = crate_name,
        proc_macro_deps = all_crate_deps(proc_macro = True),
        rustc_env = _env(),
        rustc_flags = FLAGS + ["-Clink-arg=" + link_arg],
        version = VERSION,
        visibility = ["//visibility:public"],
        deps = deps + all_crate_deps(normal = True),
    )

def binary(name, srcs, crate_root, deps, **kwargs):
    """A program of a crate."""
    rust_binary(
        name = name,
        srcs = srcs,
        crate_root = crate_root,
        proc_macro_deps = all_crate_deps(proc_macro = True),
        rustc_env = _env(),
        rustc_flags = FLAGS,
        version = VERSION,
        deps = deps + all_crate_deps(normal = True),
        **kwargs
    )

def integration_tests(deps, data = [], env = {}, tags = {}, sizes = {}, args = {}):
    """A test for each file of tests/, and a program for each of examples/.

    Args:
      deps: libraries of workspace crates, this crate's first.
      data: files and programs that the tests read and run.
      env: variables for all of them.
      tags: tags for a test, by the name of its file.
      sizes: Bazel's size of a test, by the name of its file.
      args: arguments for a test, by the name of its file.
    """
    shared = native.glob(["tests/*/**/*.rs"], allow_empty = True)
    for file in native.glob(["tests/*.rs", "tests/it/main.rs"], allow_empty = True):
        stem = file[len("tests/"):-len(".rs")].split("/")[0]
        rust_test(
            name = stem + "_test",
            size = sizes.get(stem, "medium"),
            timeout = "eternal" if stem == "it" else None,
            srcs = shared if file in shared else [file] + shared,
            args = args.get(stem, []),
            crate_root = file,
            data = data,
            env = env,
            proc_macro_deps = all_crate_deps(proc_macro = True, proc_macro_dev = True),
            rustc_env = _env(),
            rustc_flags = FLAGS,
            tags = tags.get(stem, []),
            version = VERSION,
            deps = deps + all_crate_deps(normal = True, normal_dev = True),
        )
    for file in native.glob(["examples/*.rs"], allow_empty = True):
        stem = file[len("examples/"):-len(".rs")]
        rust_binary(
            name = "example_" + stem,
            testonly = True,
            srcs = [file] + shared,
            crate_root = file,
            proc_macro_deps = all_crate_deps(proc_macro = True, proc_macro_dev = True),
            rustc_env = _env(),
            rustc_flags = FLAGS,
            version = VERSION,
            deps = deps + all_crate_deps(normal = True, normal_dev = True),
        )

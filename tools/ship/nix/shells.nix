# The shells of `nix develop`: one for everyone, one for each server, one for Kubernetes, one for the
# simulator in a browser.
{ pkgs, servers }:
let
  tools = [
    pkgs.bazel_7
    pkgs.bazel-buildtools
    pkgs.cargo
    pkgs.clippy
    pkgs.curl
    pkgs.git
    pkgs.libxcrypt
    pkgs.nodejs
    pkgs.openssl
    pkgs.patchelf
    pkgs.pcre2
    pkgs.perl
    pkgs.procps
    pkgs.python3
    pkgs.rustPlatform.bindgenHook # sets LIBCLANG_PATH and bindgen's include paths
    pkgs.rustc
    pkgs.rustfmt
    pkgs.skopeo
    pkgs.stdenv.cc
    pkgs.strace
    pkgs.umoci
    pkgs.valgrind
    pkgs.util-linux
    pkgs.wrk
    pkgs.zlib
  ];

  shell =
    extra:
    pkgs.mkShell (
      extra
      // {
        packages = tools ++ (extra.packages or [ ]);
        RUST_BACKTRACE = "1";
        # The `bazel` of nixpkgs is a launcher that otherwise insists on .bazelversion.
        USE_BAZEL_VERSION = pkgs.bazel_7.version;
      }
    );

  # What tools/nginx-module reads: the configured tree, and the server to test.
  forServer =
    name: server:
    shell {
      inherit name;
      GABION_LUA = if name == "openresty" then "${server}" else "";
      NGINX_SOURCE_DIR = "${server}/tree";
      NGINX_BUILD_DIR = "${server}/tree/objs";
      NGINX_BINARY = "${server}/sbin/nginx";
    };
in
builtins.mapAttrs forServer servers
// {
  default = shell { name = "gabion"; };
  k8s = shell {
    name = "gabion-k8s";
    packages = [
      pkgs.kind
      pkgs.kubectl
      pkgs.kubernetes-helm
      pkgs.kustomize
    ];
  };
  # Its rustc has the target wasm32-unknown-unknown. The version is the crate's in Cargo.toml.
  simulator = shell {
    name = "gabion-simulator";
    packages = [
      pkgs.binaryen
      pkgs.lld
      pkgs.wasm-bindgen-cli_0_2_108
    ];
    CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_LINKER = "wasm-ld";
  };
}

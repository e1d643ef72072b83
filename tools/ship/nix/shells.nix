# The shells of `nix develop`: one for everyone, one for each server, one for Kubernetes, one for the
# simulator in a browser.
{
  pkgs,
  rust,
  servers,
}:
let
  tools = [
    pkgs.bazel_7
    pkgs.bazel-buildtools
    pkgs.curl
    pkgs.git
    pkgs.libxcrypt
    pkgs.nodejs_26
    pkgs.openssl
    pkgs.patchelf
    pkgs.pcre2
    pkgs.perl
    pkgs.procps
    pkgs.python315
    pkgs.rustPlatform.bindgenHook # sets LIBCLANG_PATH and bindgen's include paths
    pkgs.skopeo
    pkgs.stdenv.cc
    pkgs.strace
    pkgs.umoci
    pkgs.valgrind
    pkgs.util-linux
    pkgs.wrk
    pkgs.zlib
    (rust.override { targets = [ "wasm32-unknown-unknown" ]; })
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
  simulator = shell { name = "gabion-simulator"; };
}

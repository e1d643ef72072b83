# Toolchains and packages by Nix. tools/nix-offline evaluates this file against a stub of nixpkgs.
#
#   nix develop                  everything to build and test with cargo or Bazel
#   nix develop .#nginx-1_28     also that nginx, with what `tools/nginx-module` needs
#   nix develop .#openresty      also OpenResty
#   nix develop .#k8s            also what talks to a Kubernetes cluster
#   nix develop .#simulator      for the simulator in a browser
#   nix build                    gabiond; `.#module-nginx-1_28` and `.#envoy-module` are the modules
{
  description = "A distributed rate limiter for nginx and Envoy";

  # Release 26.05.11045, whose importCargoLock downloads from the crates CDN.
  inputs.nixpkgs.url = "github:NixOS/nixpkgs/774debe7a0d1b496e35677ad955a1011c6ff74f3";
  # That release's own Rust is too old.
  inputs.rust-overlay = {
    url = "github:oxalica/rust-overlay/f88aa8dea8f4136a0897fd7baddb3a07481f29f6";
    inputs.nixpkgs.follows = "nixpkgs";
  };

  outputs =
    {
      self,
      nixpkgs,
      rust-overlay,
    }:
    let
      inherit (nixpkgs) lib;
      systems = [
        "x86_64-linux"
        "aarch64-linux"
      ];
      forAll = f: lib.genAttrs systems (system: f nixpkgs.legacyPackages.${system});
      version = (builtins.fromTOML (builtins.readFile ./Cargo.toml)).workspace.package.version;
      servers = import ./tools/ship/nix/servers.nix;
      rustFor = pkgs: (rust-overlay.lib.mkRustBin { } pkgs).stable."1.100.1".default;
    in
    {
      packages = forAll (
        pkgs:
        let
          gabion = import ./tools/ship/nix/gabion.nix {
            inherit pkgs version;
            rust = rustFor pkgs;
          };
          module = name: server: {
            name = "module-${name}";
            value = gabion.module name server;
          };
          built = servers { inherit pkgs; };
        in
        builtins.listToAttrs (map (name: module name built.${name}) (builtins.attrNames built))
        // {
          default = gabion.gabiond;
          inherit (gabion) gabiond envoy-module;
        }
      );

      devShells = forAll (
        pkgs:
        let
          shells = import ./tools/ship/nix/shells.nix {
            inherit pkgs;
            rust = rustFor pkgs;
            servers = servers { inherit pkgs; };
          };
        in
        shells
      );

      formatter = forAll (pkgs: pkgs.nixfmt-tree);

      checks = forAll (pkgs: {
        inherit (self.packages.${pkgs.stdenv.hostPlatform.system}) gabiond;
      });
    };
}

//! Keeps the module loadable in Envoy's images when the builder has a newer glibc than they do.

fn main() {
    // The standard library refers to these weakly, but glibc 2.39 gives them a version that the
    // loader then insists on. Renamed, they stay undefined. BUILD.bazel does the same.
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo:rustc-cdylib-link-arg=-Wl,--wrap=pidfd_spawnp,--wrap=pidfd_getpid");
    }
    println!("cargo:rerun-if-changed=build.rs");
}

//! Gives the linker its options for the module.

use std::env::var;
use std::path::Path;
use std::process::{Command, Stdio};

/// Written by `tools/order-functions`.
const ORDER: &str = "function-order.ld";

fn main() {
    // Keeps the module loadable in Envoy's images when the builder has a newer glibc than they do.
    // The standard library refers to these weakly, but glibc 2.39 gives them a version that the
    // loader then insists on. Renamed, they stay undefined. BUILD.bazel does the same.
    if var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "linux") {
        println!("cargo:rustc-cdylib-link-arg=-Wl,--wrap=pidfd_spawnp,--wrap=pidfd_getpid");
    }
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join(ORDER);
    let argument = format!("-T{}", script.display());
    if var("PROFILE").is_ok_and(|profile| profile == "release") && links_with(&argument) {
        println!("cargo:rustc-cdylib-link-arg={argument}");
    }
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed={ORDER}");
}

/// Whether an empty library links with this argument. Some linkers, such as mold, refuse a script.
fn links_with(argument: &str) -> bool {
    let setting = |name| var(name).unwrap_or_default();
    let flags = setting("CARGO_ENCODED_RUSTFLAGS");
    let status = Command::new(setting("RUSTC"))
        .args(["-", "--crate-type=cdylib", "--target", &setting("TARGET")])
        .args(["--out-dir", &setting("OUT_DIR")])
        .args(flags.split_terminator('\x1f'))
        .args(var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .arg(format!("-Clink-arg={argument}"))
        .stdin(Stdio::null())
        .status();
    status.is_ok_and(|status| status.success())
}

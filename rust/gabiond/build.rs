//! Compiles the vendored protocol files with protox, so that no `protoc` is needed, and records the
//! build's commit, target and profile.

use std::error::Error;
use std::path::PathBuf;
use std::process::Command;

use prost::Message as _;

const ROOT: &str = "proto";
const SERVICE: &str = "envoy/service/ratelimit/v3/rls.proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={ROOT}");
    println!("cargo:rerun-if-changed=build.rs");
    let descriptors = protox::compile([SERVICE], [ROOT])?;
    // gRPC reflection serves the same descriptors.
    let path = PathBuf::from(std::env::var("OUT_DIR")?).join("protocol.descriptors");
    std::fs::write(path, descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        // Keys and values are slices of the received message, not copies of it.
        .bytes(".")
        .codec_path("crate::codec::SmallCodec")
        .include_file("protocol.rs")
        .compile_fds(descriptors)?;
    println!("cargo:rustc-env=GABION_BUILD={}", build());
    Ok(())
}

/// The commit, target and profile. Outside a git tree, `GABION_COMMIT` can name the commit.
fn build() -> String {
    println!("cargo:rerun-if-env-changed=GABION_COMMIT");
    // Git's log changes with each commit. Watching a missing path would rerun this script every
    // time.
    let log = "../../.git/logs/HEAD";
    if std::path::Path::new(log).exists() {
        println!("cargo:rerun-if-changed={log}");
    }
    let given = std::env::var("GABION_COMMIT").ok();
    let commit = given.or_else(|| {
        let mut git = Command::new("git");
        let output = git
            .args(["rev-parse", "--short=12", "HEAD"])
            .output()
            .ok()?;
        let text = String::from_utf8(output.stdout).ok()?;
        output.status.success().then(|| text.trim().to_owned())
    });
    let commit = commit.unwrap_or_else(|| "unknown commit".to_owned());
    let target = std::env::var("TARGET").unwrap_or_default();
    let profile = std::env::var("PROFILE").unwrap_or_default();
    format!("{commit}, {target}, {profile}")
}

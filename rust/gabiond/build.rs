//! Records the build's commit, target and profile.

use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=GABION_COMMIT");
    let target = std::env::var("TARGET").unwrap_or_default();
    let profile = std::env::var("PROFILE").unwrap_or_default();
    let commit = match std::env::var("GABION_COMMIT") {
        Ok(given) => Some(given),
        Err(_) if profile == "release" => checked_out_commit(),
        // Following git would compile this crate again after every commit.
        Err(_) => None,
    };
    let commit = commit.as_deref().unwrap_or("unknown commit");
    println!("cargo:rustc-env=GABION_BUILD={commit}, {target}, {profile}");
}

/// Asks git for the commit, and Cargo to run this script again when that changes.
fn checked_out_commit() -> Option<String> {
    // Watching a missing path would rerun this script every time.
    let log = "../../.git/logs/HEAD";
    if std::path::Path::new(log).exists() {
        println!("cargo:rerun-if-changed={log}");
    }
    let output = Command::new("git")
        .args(["rev-parse", "--short=12", "HEAD"])
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

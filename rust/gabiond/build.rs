//! Records the build's commit, target and profile.

use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rustc-env=GABION_BUILD={}", build());
}

/// The commit, target and profile. Outside a git tree, `GABION_COMMIT` can name the commit.
fn build() -> String {
    println!("cargo:rerun-if-env-changed=GABION_COMMIT");
    // Git's log changes with each commit. Watching a missing path would rerun this script every
    // time.
    let log = "../../.git/logs/HEAD";
    let given = std::env::var("GABION_COMMIT").ok();
    if given.is_none() && std::path::Path::new(log).exists() {
        println!("cargo:rerun-if-changed={log}");
    }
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

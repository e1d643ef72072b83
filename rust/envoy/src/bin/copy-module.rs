//! Copies the Envoy module from beside this program into a directory, such as a volume that Envoy's
//! container also mounts. It is the entry point of the module's image, which has no `cp`.
#![forbid(unsafe_code)]

use std::path::Path;
use std::process::ExitCode;

const MODULE: &str = "libgabion_envoy.so";

fn copy(directory: &Path) -> std::io::Result<()> {
    // Copy and then rename, because a running Envoy may have mapped the old file. Writing that file
    // in place would change its code under Envoy.
    let part = directory.join(format!(".{MODULE}"));
    std::fs::copy(std::env::current_exe()?.with_file_name(MODULE), &part)?;
    std::fs::rename(part, directory.join(MODULE))
}

fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args_os().skip(1));
    let [directory] = &arguments[..] else {
        eprintln!("usage: copy-module DIRECTORY");
        return ExitCode::from(2);
    };
    if let Err(error) = copy(directory.as_ref()) {
        eprintln!("cannot copy {MODULE} to {}: {error}", directory.display());
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

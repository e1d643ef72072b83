//! The entry point of the module's image, which has no `cp`: copies the module that lies beside
//! this program into a directory that Envoy's container shares.
#![forbid(unsafe_code)]

use std::path::Path;
use std::process::ExitCode;

const MODULE: &str = "libgabion_envoy.so";

fn copy(directory: &Path) -> std::io::Result<()> {
    // A running Envoy keeps the file that it has mapped.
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

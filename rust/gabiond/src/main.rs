//! The `gabiond` binary; see `gabion_server::cli`.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    gabion_server::cli::main()
}

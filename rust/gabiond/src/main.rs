//! The `gabiond` binary; see `gabion_server::cli`.
#![forbid(unsafe_code)]

use gabion_support::heap;

fn main() -> std::process::ExitCode {
    heap::fix_thresholds();
    heap::allow_trimming();
    gabion_server::cli::main()
}

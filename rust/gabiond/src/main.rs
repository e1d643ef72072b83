//! The `gabiond` binary; see `gabion_server::cli`.
#![forbid(unsafe_code)]

use gabion_support::heap;

fn main() -> std::process::ExitCode {
    // Both calls let the allocator return freed memory to the system. Otherwise one large reload or
    // admin page would raise the resident size for good.
    heap::fix_thresholds();
    heap::allow_trimming();
    gabion_server::cli::main()
}

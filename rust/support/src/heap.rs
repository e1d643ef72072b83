//! Returns freed memory to the system after large work. The allocator would otherwise keep it, so
//! one large admin page or reload would raise a member's resident size for good.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

pub use gabion_table::heap::fix_thresholds;
use gabion_table::heap::trim;

/// Quicker work cannot have touched much memory.
const SLOW: Duration = Duration::from_millis(2);

/// Not set in the library or in Envoy, where the application manages the heap.
static MAY_TRIM: AtomicBool = AtomicBool::new(false);

/// Lets [`trim_after`] trim the heap of this process.
pub fn allow_trimming() {
    MAY_TRIM.store(true, Relaxed);
}

/// Runs `work`, and returns the heap's free pages to the system if that was slow.
pub fn trim_after<T>(work: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let result = work();
    if MAY_TRIM.load(Relaxed) && start.elapsed() >= SLOW {
        trim();
    }
    result
}

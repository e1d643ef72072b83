//! A clock that moves only when a test moves it, so that no result depends on the machine's speed.

use std::cell::Cell;
use std::path::PathBuf;

use crate::common::server::{Environment, Folder, Nginx, library, wait_for};

const SECOND_NS: u64 = 1_000_000_000;
const MILLISECOND_NS: u64 = 1_000_000;

/// Preloaded into nginx. The time is the target of a symbolic link, which changes atomically.
const SHIM: &str = r#"
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>
static long long now(void) {
    char text[32];
    long long ns = 0;
    /* Not atoll: compiled against glibc 2.38, it would not load into an older system's nginx. */
    for (ssize_t i = 0, length = readlink("LINK", text, sizeof text); i < length; i++)
        ns = ns * 10 + (text[i] - '0');
    return ns;
}
int clock_gettime(clockid_t id, struct timespec *time) {
    if (id != CLOCK_MONOTONIC || syscall(SYS_gettid) != getpid())
        return syscall(SYS_clock_gettime, id, time);
    long long ns = now();
    *time = (struct timespec){ns / 1000000000, ns % 1000000000};
    return 0;
}
int gettimeofday(struct timeval *time, void *zone) {
    long long us = now() / 1000;
    *time = (struct timeval){us / 1000000, us % 1000000};
    return 0;
}
"#;

/// The locations that the default server needs.
pub(crate) const LOCATIONS: &str = "location = /now { access_log off; return 200 $msec; }
    location = /state { access_log off; gabion off; gabion_status; }";

/// An nginx whose timers and limiters follow the test's clock.
pub(crate) struct Frozen {
    pub(crate) nginx: Nginx,
    now_ns: Cell<u64>,
}

fn set_time(folder: &Folder, now_ns: u64) -> PathBuf {
    let next = folder.0.join("next");
    let link = folder.0.join("now");
    std::os::unix::fs::symlink(now_ns.to_string(), &next).expect("a link");
    std::fs::rename(next, &link).expect("renamed");
    link
}

impl Frozen {
    pub(crate) fn start(workers: &'static str, http: &str) -> Frozen {
        // Ahead of the real clock, which the module reads outside of requests.
        let folder = Folder::new();
        let now_ns = gabion_driver::monotonic_now().as_nanos() + 600 * SECOND_NS;
        let link = set_time(&folder, now_ns).display().to_string();
        let shim = library(&folder, "clock", &SHIM.replace("LINK", &link));
        let environment = Environment {
            more: "",
            env: &[("LD_PRELOAD", shim)],
        };
        // A state file would start the driver. By its real clock every row is from the future, so
        // its scrub would free them.
        let http = format!("gabion_state_file off; {http}");
        Frozen {
            nginx: Nginx::start_with(folder, workers, &environment, &http),
            now_ns: now_ns.into(),
        }
    }

    /// Moves the clock, and returns once a worker has noticed.
    pub(crate) fn advance(&self, ms: u64) {
        self.move_to(self.now_ns.get() + ms * MILLISECOND_NS);
    }

    /// Moves to the start of the next window of this length.
    pub(crate) fn next_window(&self, ms: u64) {
        let offset_ns = self.nginx.state()["zones"][0]["clock_offset_ns"].as_i64();
        let cluster_ns = self
            .now_ns
            .get()
            .saturating_add_signed(offset_ns.expect("an offset"));
        let length_ns = ms * MILLISECOND_NS;
        self.move_to(self.now_ns.get() + length_ns - cluster_ns % length_ns);
    }

    fn move_to(&self, now_ns: u64) {
        self.now_ns.set(now_ns);
        set_time(&self.nginx.folder, now_ns);
        let msec = format!(
            "{}.{:03}",
            now_ns / SECOND_NS,
            now_ns / MILLISECOND_NS % 1_000
        );
        wait_for("the new time", || self.nginx.get("/now").body == msec);
    }
}

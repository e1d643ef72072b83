//! Starts processes whose wall clock shows another date. It runs at the real speed, and the
//! monotonic clock is left alone.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::UNIX_EPOCH;

use crate::LocalError;

const NS_PER_S: i64 = 1_000_000_000;

/// The preloaded library. Gabion calls the vDSO without libc, so libfaketime has no effect on it.
/// This overwrites the start of the process's own copy of that function with a jump instead.
const SHIM: &str = r#"
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#if defined(__x86_64__)
#define SYMBOL "__vdso_clock_gettime"
#define ADDRESS_AT 2
/* movabs $ADDRESS, %rax; jmp *%rax */
static unsigned char jump[12] = {0x48, 0xb8, [10] = 0xff, 0xe0};
#elif defined(__aarch64__)
#define SYMBOL "__kernel_clock_gettime"
#define ADDRESS_AT 12
/* bti c; ldr x16, ADDRESS; br x16 */
static unsigned int jump[5] = {0xd503245f, 0x58000050, 0xd61f0200};
#else
#error "the clock can be shifted on x86-64 and AArch64 only"
#endif

static int shifted(clockid_t id, struct timespec *now) {
    if (syscall(SYS_clock_gettime, id, now) != 0)
        return -errno;
    if (id == CLOCK_REALTIME || id == CLOCK_REALTIME_COARSE)
        now->tv_sec += OFFSET_S;
    return 0;
}

int gettimeofday(struct timeval *result, void *zone) {
    struct timespec now;
    shifted(CLOCK_REALTIME, &now);
    *result = (struct timeval){now.tv_sec, now.tv_nsec / 1000};
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    shifted(CLOCK_REALTIME, &now);
    if (result)
        *result = now.tv_sec;
    return now.tv_sec;
}

__attribute__((constructor)) static void install(void) {
    void *vdso = dlopen("linux-vdso.so.1", RTLD_LAZY | RTLD_NOLOAD);
    void *original = vdso ? dlsym(vdso, SYMBOL) : NULL;
    void *replacement = shifted;
    memcpy((char *)jump + ADDRESS_AT, &replacement, sizeof replacement);
    int memory = open("/proc/self/mem", O_WRONLY);
    if (!original || pwrite(memory, jump, sizeof jump, (off_t)original) != sizeof jump) {
        perror("cannot shift the clock, which needs a vDSO and a writable /proc/self/mem");
        _exit(1);
    }
    close(memory);
}
"#;

/// A wall clock that differs from the host's by whole seconds, shared by a test and its processes.
///
/// The times of files and the kernel's deadlines on the wall clock are not shifted.
#[derive(Clone, Debug)]
pub struct ShiftedClock {
    offset_s: i64,
    library: PathBuf,
}

impl ShiftedClock {
    /// A clock that shows `unix_s` now. Its library is compiled into `dir`, which must outlast the
    /// processes.
    pub fn starting_at(unix_s: u64, dir: &Path) -> Result<Self, LocalError> {
        let offset_s = unix_s.cast_signed() - host_ns().cast_signed() / NS_PER_S;
        let source = dir.join(format!("clock{offset_s:+}.c"));
        let library = source.with_extension("so");
        std::fs::write(&source, SHIM).map_err(LocalError::file(&source))?;
        let mut cc = Command::new("cc");
        cc.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&library);
        cc.arg(format!("-DOFFSET_S={offset_s}LL"));
        cc.arg(&source).arg("-ldl");
        let output = cc.output().map_err(|source| LocalError::Start {
            program: "cc".into(),
            source,
            fix: "install a C compiler",
        })?;
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            return Err(LocalError::answer("cc", errors));
        }
        Ok(Self { offset_s, library })
    }

    /// Gives this clock to a command and its children. A binary upgrade of nginx keeps it only with
    /// the directive `env LD_PRELOAD;`.
    pub fn apply(&self, command: &mut Command) {
        command.env("LD_PRELOAD", &self.library);
    }

    /// What those processes read now, in nanoseconds since 1970.
    pub fn now_ns(&self) -> u64 {
        host_ns().saturating_add_signed(self.offset_s * NS_PER_S)
    }
}

fn host_ns() -> u64 {
    let elapsed = UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::RunDir;

    #[test]
    fn a_child_reads_the_shifted_clock() {
        let dir = RunDir::new("gabion-clock").unwrap();
        for start_s in [1_000_000_000, 4_000_000_000] {
            let clock = ShiftedClock::starting_at(start_s, dir.path()).unwrap();
            let mut date = Command::new("date");
            clock.apply(date.arg("+%s%N"));
            let before_ns = clock.now_ns();
            let output = String::from_utf8(date.output().unwrap().stdout).unwrap();
            let read_ns: u64 = output.trim().parse().unwrap();
            assert!((before_ns..=clock.now_ns()).contains(&read_ns));
            assert!((start_s..start_s + 600).contains(&(read_ns / 1_000_000_000)));
        }
    }
}

//! Chooses and prepares the default state file, and refuses a configuration that would lose quotas.
//!
//! The workers write the file, and usually run as another user than the master. So the file has a
//! directory of its own, which a master that runs as root gives to the workers' user.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use gabion_admit::period::length_ns;
use gabion_driver::{StateFile, companions, create_directory};
use gabion_lists::Workers;
use gabion_support::state_directory;
use ngx::core::{CoreModuleMainConf as _, NgxCoreModule};
use ngx::ffi::{ngx_array_push, ngx_str_t};

use super::conf::Ready;
use super::cycle::{Cycle, Process};
use super::log;
use super::parser::Conf;
use super::shm::same_keys;
use crate::config::error::ConfError;
use crate::config::settings::shared_hasher;
use crate::memory::zone::Stat;

const SECRET_SETTING: &str = "gabion_key_secret_file";
/// gabiond's package keeps `/var/lib/gabion` to its own user, so the workers could not enter that.
const SYSTEM_DIRECTORY: &str = "/var/lib/gabion-nginx";
const HOUR_NS: u64 = 3_600_000_000_000;

/// The state directory that the environment gives; `None` for root, unless a service manager
/// provides one. It is read once, since `master_process off` clears the environment.
static FROM_ENVIRONMENT: LazyLock<Option<PathBuf>> = LazyLock::new(|| {
    if is_root() {
        state_directory::provided()
    } else {
        Some(state_directory::path())
    }
});

/// The variable that passes that directory on, with the zero that ends a C string.
static INHERITED: LazyLock<Option<Vec<u8>>> = LazyLock::new(|| {
    let path = FROM_ENVIRONMENT.as_ref()?.as_os_str().as_bytes();
    Some([state_directory::INHERITED.as_bytes(), b"=", path, b"\0"].concat())
});

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// The state file of this nginx, if no directive names one.
pub(super) fn by_default(cf: &Conf<'_>) -> StateFile {
    let directory = match &*FROM_ENVIRONMENT {
        Some(directory) => directory.join("nginx"),
        None => SYSTEM_DIRECTORY.into(),
    };
    // SAFETY: a configuration's cycle outlives its parser.
    let conf_file = unsafe { (*cf.raw().cycle).conf_file };
    let conf_file = String::from_utf8_lossy(conf_file.as_bytes());
    StateFile::by_default(&directory, "nginx", &conf_file)
}

/// The user and the state directory that the workers of this configuration will have.
pub(super) fn workers(cf: &Conf<'_>) -> Workers {
    // SAFETY: a configuration's cycle outlives its parser.
    let cycle = unsafe { &*cf.raw().cycle };
    let user = match NgxCoreModule::main_conf(cycle) {
        // Only a master that runs as root gives its workers another user.
        Some(core) if is_root() && core.master != 0 => core.user,
        _ => rustix::process::geteuid().as_raw(),
    };
    Workers {
        user,
        state_directory: FROM_ENVIRONMENT.clone(),
    }
}

/// Lets the workers of a new configuration write the default state file. For the master.
pub(super) fn prepare(cycle: Cycle<'_>, ready: &Ready) {
    if Process::now().is_testing {
        return;
    }
    let Some(core) = NgxCoreModule::main_conf_mut(cycle.get()) else {
        return;
    };
    // A binary upgrade starts the new master with the variables of the directive `env` alone.
    if let Some(variable) = &*INHERITED {
        // SAFETY: the array holds strings. Each is a name, in memory that goes on with `=`, a
        // value and a zero, and this memory is never freed.
        unsafe {
            if let Some(entry) = ngx_array_push(&raw mut core.env)
                .cast::<ngx_str_t>()
                .as_mut()
            {
                entry.data = variable.as_ptr().cast_mut();
                entry.len = state_directory::INHERITED.len();
            }
        }
    }
    let file = ready.settings.state_file().filter(StateFile::is_default);
    if let Some(file) = file
        && is_root()
        && core.user != 0
        && ready.first_zone().is_some()
        && let Err(error) = give_to(&file.path, core.user)
    {
        // The workers report it as a fault once they have something to save.
        let text = format!(
            "state file {} cannot be prepared: {error}",
            file.path.display()
        );
        log::say(log::NOTICE, &text, "state_directory_unavailable");
    }
}

/// Makes `user` the owner of a state file's directory, and of the files of an earlier `user`.
fn give_to(state_file: &Path, user: u32) -> io::Result<()> {
    let directory = state_file.parent().unwrap_or(state_file);
    create_directory(directory)?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    if fs::metadata(directory)?.uid() == user {
        return Ok(());
    }
    // An old worker may be saving. It gives a later file to the directory's owner itself, and its
    // temporary file must come before the state file, which that may replace at any moment.
    change_owner(directory, user)?;
    let mut files = companions(state_file, "");
    files.sort();
    for path in files.iter().rev() {
        match change_owner(path, user) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}

fn change_owner(path: &Path, user: u32) -> io::Result<()> {
    // A worker can create links here, and must not gain their targets.
    let mut options = File::options();
    options
        .read(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
    let file = options.open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_dir() || metadata.nlink() == 1 {
        fchown(&file, Some(user), None)?;
    }
    Ok(())
}

/// Refuses a test or a reload that would start quotas again under another counter secret. A start
/// is never refused, since the site must be served.
pub(super) fn check_secret(ready: &Ready, previous: Option<&Ready>) -> Result<(), ConfError> {
    let is_change = match previous {
        Some(previous) => !same_keys(previous, ready),
        None => ready.is_reload || Process::now().is_testing,
    };
    if !is_change {
        return Ok(());
    }
    let error = |why: &str| ConfError::new("gabion_state_file", "", why);
    if let Some(file) = ready.settings.state_file() {
        let shared = shared_hasher(&ready.settings);
        file.check_secret(shared.as_ref(), SECRET_SETTING)
            .map_err(|why| error(&why))?;
    }
    // The state file is off, or lacks the latest hits.
    if previous.is_some_and(has_counted_quotas) {
        return Err(error(
            "this reload changes the counter secret, which would start every quota again. Restore \
             the earlier gossip settings, cluster id and gabion_key_secret_file, or stop nginx and \
             run nginx -t, which says whether the quotas can be kept",
        ));
    }
    Ok(())
}

fn has_counted_quotas(ready: &Ready) -> bool {
    ready.planned_zones().any(|(plan, zone)| {
        let mut rules = plan.subs.iter().enumerate();
        rules.any(|(rule, sub)| {
            length_ns(&sub.plan) >= HOUR_NS && zone.count(rule, Stat::Passed) > 0
        })
    })
}

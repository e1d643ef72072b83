//! Safe access to nginx's globals: the active *cycle*, which is nginx's name for one loaded
//! configuration, and the flags that describe this process.
//!
//! During a reload the active cycle is still the old one, which is how the new configuration finds
//! its predecessor.

use std::ffi::{CStr, c_void};
use std::ptr;

use ngx::core::CoreModuleMainConf as _;
use ngx::ffi::{
    NGX_PROCESS_SINGLE, NGX_PROCESS_WORKER, ngx_cycle, ngx_cycle_t, ngx_exiting, ngx_inherited,
    ngx_module_t, ngx_process, ngx_quit, ngx_terminate,
};

use super::conf::Ready;
use super::handle::Handle;
use super::tables::{Root, ngx_http_gabion_module};

pub(super) type Cycle<'c> = Handle<'c, ngx_cycle_t>;

impl<'c> Cycle<'c> {
    /// The active cycle. It is valid until the current callback returns, even while nginx builds
    /// the next cycle.
    pub(super) fn active() -> Option<Self> {
        // SAFETY: nginx frees the active cycle only between callbacks.
        unsafe { Handle::new(ngx_cycle) }
    }

    /// The loaded modules. The first cycle of a process has none.
    pub(super) fn modules(self) -> &'c [&'c ngx_module_t] {
        let cycle = self.get();
        if cycle.modules.is_null() {
            return &[];
        }
        // SAFETY: that is the array's length, and its entries point to static modules.
        unsafe { std::slice::from_raw_parts(cycle.modules.cast(), cycle.modules_n) }
    }

    /// The module's part of it. A cycle that was read before the module was loaded has none.
    pub(super) fn ready(self) -> Option<&'c Ready> {
        // The first cycle of a process has no configuration at all.
        if self.get().conf_ctx.is_null() {
            return None;
        }
        // The module's index is valid only in a cycle that has loaded the module.
        let ours = &raw const ngx_http_gabion_module;
        if !self.modules().iter().any(|module| ptr::eq(*module, ours)) {
            return None;
        }
        Root::main_conf(self.get())?.ready.as_deref()
    }
}

/// What nginx has noted about this process.
#[derive(Clone, Copy)]
pub(super) struct Process {
    /// False in the master, and in the cache manager and loader. True with `master_process off`.
    pub(super) is_worker: bool,
    /// Whether this is a binary upgrade, so that its listening sockets come from the old master.
    pub(super) is_upgrade: bool,
    /// Whether it takes no new requests.
    pub(super) is_leaving: bool,
    /// Whether it stops at once, without finishing its open requests.
    pub(super) is_terminating: bool,
    /// Whether it only tests the configuration.
    pub(super) is_testing: bool,
    /// The size of a page of memory.
    pub(super) page_bytes: usize,
}

impl Process {
    /// Reads nginx's flags. Any thread may call this.
    pub(super) fn now() -> Self {
        // SAFETY: nginx's main thread sets each once. A stale value only makes the gossip thread
        // notice an exit later.
        unsafe {
            let is_terminating = (&raw const ngx_terminate).read_volatile() != 0;
            let is_quitting = (&raw const ngx_quit).read_volatile() != 0;
            let is_exiting = (&raw const ngx_exiting).read_volatile() != 0;
            let kind = ngx_process;
            Process {
                is_worker: matches!(kind.try_into(), Ok(NGX_PROCESS_WORKER | NGX_PROCESS_SINGLE)),
                is_upgrade: ngx_inherited != 0,
                is_leaving: is_terminating || is_quitting || is_exiting,
                is_terminating,
                is_testing: ngx::ffi::ngx_test_config != 0,
                page_bytes: ngx::ffi::ngx_pagesize,
            }
        }
    }
}

/// The address of a function or variable in what is loaded; null if there is none.
pub(super) fn symbol(name: &CStr) -> *mut c_void {
    // SAFETY: the name ends in a zero.
    unsafe { libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr()) }
}

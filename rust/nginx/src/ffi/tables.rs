//! The static tables through which nginx finds the module: its names, directives and callbacks.
//!
//! The library exports up to three nginx modules. The HTTP module and the stream module have the
//! directives and handlers. A core module, [`Root`], owns the configuration that both share, and
//! completes it after nginx has read all blocks.
//!
//! nginx reads `ngx_modules` when `load_module` opens the library. For each configuration it then
//! calls `create_root`, and for `http`: `preconfiguration`, `directive` for each directive,
//! `end_block`, the merge of each location, and `postconfiguration`. `finish_root` comes last.
#![allow(non_upper_case_globals)] // names that nginx looks up
#![allow(missing_docs)]

use std::ffi::{c_char, c_void};
use std::ptr;

use ngx::core::{CoreModule, CoreModuleMainConf, NGX_CONF_ERROR, NGX_CONF_OK};
use ngx::ffi::{
    NGX_ALIGNMENT, NGX_CONF_1MORE, NGX_CONF_ANY, NGX_CONF_NOARGS, NGX_CONF_TAKE1, NGX_CONF_TAKE123,
    NGX_CORE_MODULE, NGX_HTTP_LOC_CONF, NGX_HTTP_MAIN_CONF, NGX_HTTP_MODULE, NGX_HTTP_SRV_CONF,
    ngx_command_t, ngx_conf_t, ngx_core_module_t, ngx_http_module_t, ngx_int_t, ngx_module_t,
    ngx_uint_t,
};
use ngx::http::{HttpModule, HttpModuleLocationConf, HttpModuleMainConf};

use super::conf::{self, LocConf, MainConf};
use super::cycle::Cycle;
use super::handle::{Callback, ConfHook, Hook, Hook3, Owned, raw};
use super::parser::{Conf, Parser, Results, out_of_memory};
use super::pool::{Pool, ngx_str};
#[cfg(ngx_stream)]
use super::stream::MODULE as STREAM_MODULE;
use super::{build, code, guard, headers, log, phase, process, resolve, vars};
use crate::config::error::ConfError;
use crate::config::stock::Family;
use crate::config::{after_access, level, settings};

const ANY_LEVEL: u32 = NGX_HTTP_MAIN_CONF | NGX_HTTP_SRV_CONF | NGX_HTTP_LOC_CONF;

/// Directives, with their contexts and argument counts. [`conf::apply`] handles all of them.
pub(super) type Groups = &'static [(&'static [&'static str], u32)];

const GROUPS: Groups = &[
    (&settings::DIRECTIVES, NGX_HTTP_MAIN_CONF | NGX_CONF_1MORE),
    (&level::DIRECTIVES, ANY_LEVEL | NGX_CONF_1MORE),
    (
        &[Family::Req.zone_directive(), Family::Conn.zone_directive()],
        NGX_HTTP_MAIN_CONF | NGX_CONF_ANY,
    ),
    (Family::Req.directives(), ANY_LEVEL | NGX_CONF_ANY),
    (Family::Conn.directives(), ANY_LEVEL | NGX_CONF_ANY),
    (&[after_access::DIRECTIVE], ANY_LEVEL | NGX_CONF_1MORE),
    (&["gabion_reject_body"], ANY_LEVEL | NGX_CONF_TAKE123),
    (
        &["gabion_status", "gabion_admin"],
        NGX_HTTP_LOC_CONF | NGX_CONF_NOARGS | NGX_CONF_TAKE1,
    ),
];

/// The name and flags of the directive at position `n`, counted through all groups.
const fn nth_directive(mut groups: Groups, mut n: usize) -> Option<(&'static [u8], u32)> {
    while let [(names, flags), rest @ ..] = groups {
        if n < names.len() {
            return Some((names[n].as_bytes(), *flags));
        }
        n -= names.len();
        groups = rest;
    }
    None
}

/// The number of commands, with the empty one that ends their list.
pub(super) const fn count(groups: Groups) -> usize {
    let mut n = 0;
    while nth_directive(groups, n).is_some() {
        n += 1;
    }
    n + 1
}

/// Copies each name into an array of 48 zeros, since nginx compares names as C strings.
pub(super) const fn names<const N: usize>(groups: Groups) -> [[u8; 48]; N] {
    let mut all = [[0; 48]; N];
    let mut n = 0;
    while let Some((name, _)) = nth_directive(groups, n) {
        assert!(name.len() < all[n].len());
        let (text, _) = all[n].split_at_mut(name.len());
        text.copy_from_slice(name);
        n += 1;
    }
    all
}

/// nginx's table of directives. All have the same callback, which dispatches by name.
pub(super) const fn commands<const N: usize>(
    groups: Groups,
    names: &'static [[u8; 48]; N],
) -> [ngx_command_t; N] {
    let mut all = [ngx_command_t::empty(); N];
    let mut n = 0;
    while let Some((name, flags)) = nth_directive(groups, n) {
        all[n].name = ngx_str(&names[n]);
        all[n].name.len = name.len();
        all[n].type_ = flags as ngx_uint_t;
        all[n].set = raw::<Hook3<_, _, _, _>>(directive);
        n += 1;
    }
    all
}

static NAMES: [[u8; 48]; count(GROUPS)] = names(GROUPS);
static mut COMMANDS: [ngx_command_t; count(GROUPS)] = commands(GROUPS, &NAMES);

const CONF_RESULTS: Results<*mut c_char> = Results {
    success: NGX_CONF_OK,
    failure: NGX_CONF_ERROR,
};
pub(super) const CODES: Results<ngx_int_t> = Results {
    success: code::OK,
    failure: code::ERROR,
};

extern "C" fn directive(cf: Parser<'_>, _: *mut ngx_command_t, _: *mut c_void) -> *mut c_char {
    Conf::run(cf, CONF_RESULTS, |cf| {
        let (words, place) = cf.directive()?;
        let args: Vec<&str> = words[1..].iter().map(String::as_str).collect();
        conf::apply(cf, &words[0], &args, place)
    })
}

/// The HTTP module.
pub(super) struct Module;

// SAFETY: `CONTEXT` returns that of [`Root`].
unsafe impl HttpModuleMainConf for Module {
    type MainConf = MainConf;
}

// SAFETY: `CONTEXT` creates location configurations with this type.
unsafe impl HttpModuleLocationConf for Module {
    type LocationConf = LocConf;
}

// ngx allocates both with the pool's default alignment.
const _: () = assert!(align_of::<(MainConf, LocConf)>() <= NGX_ALIGNMENT);

impl HttpModule for Module {
    fn module() -> &'static ngx_module_t {
        // SAFETY: nginx writes to it only between callbacks, when it loads a configuration.
        unsafe { &*ptr::addr_of!(ngx_http_gabion_module) }
    }
}

extern "C" fn preconfiguration(cf: Parser<'_>) -> ngx_int_t {
    begin_block(cf, vars::add)
}

extern "C" fn postconfiguration(cf: Parser<'_>) -> ngx_int_t {
    Conf::run(cf, CODES, |cf| {
        vars::name_unknown(cf);
        headers::install_filter(cf);
        phase::install(cf).ok_or_else(out_of_memory)
    })
}

/// Checks that this is the nginx that the module was built for, and defines its variables.
///
/// nginx compares only versions and signatures, but some builds that agree on both have other
/// structures.
pub(super) fn begin_block(
    cf: Parser<'_>,
    add_variables: fn(&mut Conf<'_>) -> Option<()>,
) -> ngx_int_t {
    // The new cycle's log is not open yet, so warnings go to that of the active one.
    if let Some(cycle) = Cycle::active() {
        log::use_log(cycle);
    }
    Conf::run(cf, CODES, |cf| match guard::other_layout() {
        Some(why) => Err(ConfError::new("load_module", "", why)),
        None => add_variables(cf).ok_or_else(out_of_memory),
    })
}

/// Gives `http` or `stream` the core module's configuration, in place of one of its own.
pub(super) extern "C" fn share_main_conf(cf: Parser<'_>) -> *mut c_void {
    let main = Root::main_conf_mut(cf.get());
    main.map_or(ptr::null_mut(), |main| ptr::from_mut(main).cast())
}

/// Builds the rules at the end of `http` or `stream`, before nginx merges their locations.
pub(super) extern "C" fn end_block(cf: Parser<'_>, _: *mut c_void) -> *mut c_char {
    Conf::run(cf, CONF_RESULTS, build::end_block)
}

/// The callback that merges a block with its parent. ngx's `Merge` trait is not used, since it has
/// no access to the parser, which resolving names needs.
#[repr(transparent)]
pub(super) struct Merge(extern "C" fn(Parser<'_>, &LocConf, &mut LocConf) -> *mut c_char);

// SAFETY: nginx passes its parser and two distinct location configurations of this module.
unsafe impl Callback for Merge {
    type Raw = unsafe extern "C" fn(*mut ngx_conf_t, *mut c_void, *mut c_void) -> *mut c_char;
}

pub(super) const MERGE: Merge = {
    extern "C" fn merge(cf: Parser<'_>, above: &LocConf, loc: &mut LocConf) -> *mut c_char {
        Conf::run(cf, CONF_RESULTS, |cf| resolve::merge(cf, above, loc))
    }
    Merge(merge)
};

static CONTEXT: ngx_http_module_t = ngx_http_module_t {
    preconfiguration: raw::<Hook<_, _>>(preconfiguration),
    postconfiguration: raw::<Hook<_, _>>(postconfiguration),
    create_main_conf: raw::<Hook<_, _>>(share_main_conf),
    init_main_conf: raw::<ConfHook<_, _>>(end_block),
    create_srv_conf: None,
    merge_srv_conf: None,
    create_loc_conf: Some(Module::create_loc_conf),
    merge_loc_conf: raw(MERGE),
};

#[unsafe(no_mangle)]
pub(crate) static mut ngx_http_gabion_module: ngx_module_t = ngx_module_t {
    ctx: ptr::addr_of!(CONTEXT).cast_mut().cast(),
    commands: ptr::addr_of_mut!(COMMANDS).cast(),
    type_: NGX_HTTP_MODULE as ngx_uint_t,
    init_module: raw::<Hook<_, _>>(process::init_module),
    init_process: raw::<Hook<_, _>>(process::init_process),
    exit_process: raw::<Hook<_, _>>(process::exit_process),
    ..ngx_module_t::default()
};

/// The core module, which owns the configuration that `http` and `stream` share.
pub(super) struct Root;

impl CoreModule for Root {
    fn module() -> &'static ngx_module_t {
        // SAFETY: as for the HTTP module.
        unsafe { &*ptr::addr_of!(ROOT_MODULE) }
    }
}

// SAFETY: `create_root` creates it with this type.
unsafe impl CoreModuleMainConf for Root {
    type MainConf = MainConf;
}

extern "C" fn create_root(cycle: Cycle<'_>) -> *mut c_void {
    Pool::of(cycle.memory())
        .allocate(MainConf::default())
        .cast()
}

/// Completes the configuration. nginx passes no parser to a core module here, so this makes one.
extern "C" fn finish_root(cycle: Cycle<'_>, _: *mut c_void) -> *mut c_char {
    // Declaring zones and logging errors use only these fields of a parser.
    let cf = Owned::<ngx_conf_t>::new();
    cf.handle().edit(|cf| {
        cf.cycle = cycle.as_ptr();
        cf.pool = cycle.get().pool;
        cf.log = cycle.get().log;
    });
    Conf::run(cf.handle(), CONF_RESULTS, build::finish)
}

static mut ROOT_CONTEXT: ngx_core_module_t = ngx_core_module_t {
    name: ngx_str(b"gabion"),
    create_conf: raw::<Hook<_, _>>(create_root),
    init_conf: raw::<ConfHook<_, _>>(finish_root),
};

static mut ROOT_MODULE: ngx_module_t = ngx_module_t {
    ctx: ptr::addr_of_mut!(ROOT_CONTEXT).cast(),
    type_: NGX_CORE_MODULE as ngx_uint_t,
    ..ngx_module_t::default()
};

/// A list of pointers that nginx reads and nobody writes.
#[repr(transparent)]
pub(crate) struct List<T, const N: usize>([*const T; N]);
// SAFETY: the pointers are never changed, and what they point to is nginx's to guard.
unsafe impl<T, const N: usize> Sync for List<T, N> {}

#[unsafe(export_name = "ngx_modules")]
static MODULES: List<ngx_module_t, 4> = List([
    ptr::addr_of!(ngx_http_gabion_module),
    ptr::addr_of!(ROOT_MODULE),
    #[cfg(ngx_stream)]
    ptr::addr_of!(STREAM_MODULE),
    // Without `stream`, an earlier null ends the list, and nginx ignores the third name below.
    #[cfg(not(ngx_stream))]
    ptr::null(),
    ptr::null(),
]);

#[unsafe(export_name = "ngx_module_names")]
static MODULE_NAMES: List<c_char, 4> = List([
    c"ngx_http_gabion_module".as_ptr(),
    c"ngx_gabion_module".as_ptr(),
    c"ngx_stream_gabion_module".as_ptr(),
    ptr::null(),
]);

/// No order is asked for.
#[unsafe(no_mangle)]
pub(crate) static ngx_module_order: List<c_char, 1> = List([ptr::null()]);

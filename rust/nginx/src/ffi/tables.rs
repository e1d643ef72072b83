//! What nginx reads of a module: its name, its commands, its callbacks.
#![allow(non_upper_case_globals)] // names that nginx looks up
#![allow(missing_docs)]

use std::ffi::{c_char, c_void};
use std::ptr;

use ngx::core::{NGX_CONF_ERROR, NGX_CONF_OK};
use ngx::ffi::{
    ngx_command_t, ngx_conf_t, ngx_http_module_t, ngx_int_t, ngx_module_t, ngx_uint_t,
    NGX_ALIGNMENT, NGX_CONF_1MORE, NGX_CONF_ANY, NGX_CONF_NOARGS, NGX_CONF_TAKE1, NGX_CONF_TAKE123,
    NGX_HTTP_LOC_CONF, NGX_HTTP_MAIN_CONF, NGX_HTTP_MODULE, NGX_HTTP_SRV_CONF,
};
use ngx::http::{HttpModule, HttpModuleLocationConf, HttpModuleMainConf};

use super::conf::{self, LocConf, MainConf};
use super::parser::{out_of_memory, Conf};
use super::pool::ngx_str;
use super::{code, guard, headers, log, phase, process, vars};
use crate::error::ConfError;
use crate::{after_access, level, limit_req, settings};

const ANY_LEVEL: u32 = NGX_HTTP_MAIN_CONF | NGX_HTTP_SRV_CONF | NGX_HTTP_LOC_CONF;

/// Directives, with their contexts and argument counts. [`conf::apply`] handles all of them.
const GROUPS: &[(&[&str], u32)] = &[
    (&settings::DIRECTIVES, NGX_HTTP_MAIN_CONF | NGX_CONF_1MORE),
    (
        settings::LATER_DIRECTIVES,
        NGX_HTTP_MAIN_CONF | NGX_CONF_1MORE,
    ),
    (&level::DIRECTIVES, ANY_LEVEL | NGX_CONF_1MORE),
    (
        &[limit_req::ZONE_DIRECTIVE],
        NGX_HTTP_MAIN_CONF | NGX_CONF_ANY,
    ),
    (limit_req::DIRECTIVES, ANY_LEVEL | NGX_CONF_ANY),
    (&[after_access::DIRECTIVE], ANY_LEVEL | NGX_CONF_1MORE),
    (&["gabion_reject_body"], ANY_LEVEL | NGX_CONF_TAKE123),
    (
        &["gabion_status", "gabion_admin"],
        NGX_HTTP_LOC_CONF | NGX_CONF_NOARGS | NGX_CONF_TAKE1,
    ),
];

const fn nth_directive(mut n: usize) -> Option<(&'static [u8], u32)> {
    let mut groups = GROUPS;
    while let [(names, flags), rest @ ..] = groups {
        if n < names.len() {
            return Some((names[n].as_bytes(), *flags));
        }
        n -= names.len();
        groups = rest;
    }
    None
}

const COUNT: usize = {
    let mut n = 0;
    while nth_directive(n).is_some() {
        n += 1;
    }
    n
};

/// The names with the terminating zero that nginx compares.
static NAMES: [[u8; 64]; COUNT] = {
    let (mut all, mut n) = ([[0; 64]; COUNT], 0);
    while let Some((name, _)) = nth_directive(n) {
        assert!(name.len() < all[n].len());
        let mut at = 0;
        while at < name.len() {
            all[n][at] = name[at];
            at += 1;
        }
        n += 1;
    }
    all
};

/// An empty command ends the list.
static mut COMMANDS: [ngx_command_t; COUNT + 1] = {
    let (mut all, mut n) = ([ngx_command_t::empty(); COUNT + 1], 0);
    while let Some((name, flags)) = nth_directive(n) {
        all[n].name = ngx_str(&NAMES[n]);
        all[n].name.len = name.len();
        all[n].type_ = flags as ngx_uint_t;
        all[n].set = Some(directive);
        n += 1;
    }
    all
};

/// The results of a callback, for failure and success.
const CONF_RESULTS: [*mut c_char; 2] = [NGX_CONF_ERROR, NGX_CONF_OK];
const CODES: [ngx_int_t; 2] = [code::ERROR, code::OK];

unsafe extern "C" fn directive(
    cf: *mut ngx_conf_t,
    _: *mut ngx_command_t,
    _: *mut c_void,
) -> *mut c_char {
    let apply = |cf: &mut Conf<'_>| {
        let (words, place) = cf.directive()?;
        let args: Vec<&str> = words[1..].iter().map(String::as_str).collect();
        conf::apply(cf, &words[0], &args, place)
    };
    // SAFETY: `cf` comes from nginx.
    unsafe { Conf::run(cf, CONF_RESULTS, apply) }
}

pub(super) struct Module;

// SAFETY: `CONTEXT` creates the main configuration with this type.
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

    unsafe extern "C" fn preconfiguration(cf: *mut ngx_conf_t) -> ngx_int_t {
        let prepare = |cf: &mut Conf<'_>| match guard::other_layout() {
            Some(why) => Err(ConfError::new("load_module", "", why)),
            None => vars::add(cf).ok_or_else(out_of_memory),
        };
        // SAFETY: `cf` comes from nginx. Its log is the active cycle's, until `init_module`.
        unsafe {
            log::use_log((*cf).log);
            Conf::run(cf, CODES, prepare)
        }
    }

    unsafe extern "C" fn init_main_conf(cf: *mut ngx_conf_t, _: *mut c_void) -> *mut c_char {
        // SAFETY: `cf` comes from nginx.
        unsafe { Conf::run(cf, CONF_RESULTS, conf::init_main) }
    }

    unsafe extern "C" fn postconfiguration(cf: *mut ngx_conf_t) -> ngx_int_t {
        let install = |cf: &mut Conf<'_>| {
            cf.ready().inspect(|ready| vars::name_unknown(cf, ready));
            headers::install_filter(cf);
            phase::install(cf).ok_or_else(out_of_memory)
        };
        // SAFETY: `cf` comes from nginx.
        unsafe { Conf::run(cf, CODES, install) }
    }
}

/// ngx's `Merge` trait has no access to the parser, which resolving names needs.
unsafe extern "C" fn merge(
    cf: *mut ngx_conf_t,
    above: *mut c_void,
    loc: *mut c_void,
) -> *mut c_char {
    // SAFETY: nginx passes its parser and two distinct location configurations of this module.
    unsafe {
        Conf::run(cf, CONF_RESULTS, |cf| {
            conf::merge(cf, &*above.cast(), &mut *loc.cast())
        })
    }
}

static CONTEXT: ngx_http_module_t = ngx_http_module_t {
    preconfiguration: Some(Module::preconfiguration),
    postconfiguration: Some(Module::postconfiguration),
    create_main_conf: Some(Module::create_main_conf),
    init_main_conf: Some(Module::init_main_conf),
    create_srv_conf: None,
    merge_srv_conf: None,
    create_loc_conf: Some(Module::create_loc_conf),
    merge_loc_conf: Some(merge),
};

#[no_mangle]
pub static mut ngx_http_gabion_module: ngx_module_t = ngx_module_t {
    ctx: ptr::addr_of!(CONTEXT).cast_mut().cast(),
    commands: ptr::addr_of_mut!(COMMANDS).cast(),
    type_: NGX_HTTP_MODULE as ngx_uint_t,
    init_module: Some(process::init_module),
    init_process: Some(process::init_process),
    exit_process: Some(process::exit_process),
    ..ngx_module_t::default()
};

/// A list of pointers that nginx reads and nobody writes.
#[repr(transparent)]
pub struct List<T, const N: usize>([*const T; N]);
// SAFETY: the pointers are never changed, and what they point to is nginx's to guard.
unsafe impl<T, const N: usize> Sync for List<T, N> {}

#[no_mangle]
pub static ngx_modules: List<ngx_module_t, 2> =
    List([ptr::addr_of!(ngx_http_gabion_module), ptr::null()]);

#[no_mangle]
pub static ngx_module_names: List<c_char, 2> =
    List([c"ngx_http_gabion_module".as_ptr(), ptr::null()]);

/// No order is asked for.
#[no_mangle]
pub static ngx_module_order: List<c_char, 1> = List([ptr::null()]);

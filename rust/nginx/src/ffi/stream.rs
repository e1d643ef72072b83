//! The module for `stream {}`: rules and `gabion_limit_conn` for TCP and UDP sessions.
//!
//! nginx may lack the stream module, or load it later. Its functions are therefore looked up when
//! they are needed, so that this library links to none of them.

use std::ffi::{CStr, c_void};
use std::marker::PhantomData;
use std::{mem, ptr};

use ngx::ffi::{
    NGX_CONF_1MORE, NGX_CONF_ANY, NGX_STREAM_MAIN_CONF, NGX_STREAM_MODULE,
    NGX_STREAM_SERVICE_UNAVAILABLE, NGX_STREAM_SRV_CONF, NGX_STREAM_VAR_NOCACHEABLE,
    ngx_array_push, ngx_command_t, ngx_conf_t, ngx_connection_t, ngx_event_handler_pt, ngx_event_t,
    ngx_int_t, ngx_module_t, ngx_str_t, ngx_stream_compile_complex_value_t,
    ngx_stream_complex_value_t, ngx_stream_conf_ctx_t, ngx_stream_core_main_conf_t,
    ngx_stream_module_t, ngx_stream_phases_NGX_STREAM_LOG_PHASE as LOG,
    ngx_stream_phases_NGX_STREAM_PREACCESS_PHASE as PREACCESS, ngx_stream_session_t,
    ngx_stream_variable_t, ngx_stream_variable_value_t, ngx_uint_t,
};
use ngx::http::HttpModule as _;

use super::conf::{Limits, LocConf, MainConf, Ready};
use super::flight::resumed_stage;
use super::handle::{ConfHook, Getter, Handle, Hook, raw};
use super::parser::{Conf, Parser, out_of_memory};
use super::phase::guarded;
use super::pool::{Pool, ngx_str};
use super::rejections;
use super::subject::Subject;
use super::tables::{self, CODES, Groups, commands, count, names};
use super::text::{Form, Text};
use super::{code, cycle, order, outcome, stream_watch, vars};
use crate::config::catalog::Catalog;
use crate::config::settings;
use crate::config::stock::Family;
use crate::request::answer::Status;
use crate::request::evaluate::{Pass, Stage};

const ANY_LEVEL: u32 = NGX_STREAM_MAIN_CONF | NGX_STREAM_SRV_CONF;
const REJECTED: ngx_int_t = NGX_STREAM_SERVICE_UNAVAILABLE as _;

const GROUPS: Groups = &[
    (&settings::DIRECTIVES, NGX_STREAM_MAIN_CONF | NGX_CONF_1MORE),
    (
        &["gabion", "gabion_limit", "gabion_log_level"],
        ANY_LEVEL | NGX_CONF_1MORE,
    ),
    (
        &[Family::Conn.zone_directive()],
        NGX_STREAM_MAIN_CONF | NGX_CONF_ANY,
    ),
    // All but `gabion_limit_conn_status`, since a session has no status to send.
    (
        Family::Conn.directives().split_at(3).0,
        ANY_LEVEL | NGX_CONF_ANY,
    ),
];

static NAMES: [[u8; 48]; count(GROUPS)] = names(GROUPS);
static mut COMMANDS: [ngx_command_t; count(GROUPS)] = commands(GROUPS, &NAMES);

static CONTEXT: ngx_stream_module_t = ngx_stream_module_t {
    preconfiguration: raw::<Hook<_, _>>(preconfiguration),
    postconfiguration: raw::<Hook<_, _>>(postconfiguration),
    create_main_conf: raw::<Hook<_, _>>(tables::share_main_conf),
    init_main_conf: raw::<ConfHook<_, _>>(tables::end_block),
    create_srv_conf: Some(tables::Module::create_loc_conf),
    merge_srv_conf: raw(tables::MERGE),
};

pub(super) static mut MODULE: ngx_module_t = ngx_module_t {
    ctx: ptr::addr_of!(CONTEXT).cast_mut().cast(),
    commands: ptr::addr_of_mut!(COMMANDS).cast(),
    type_: NGX_STREAM_MODULE as ngx_uint_t,
    ..ngx_module_t::default()
};

type AddVariable =
    unsafe extern "C" fn(*mut ngx_conf_t, *mut ngx_str_t, ngx_uint_t) -> *mut ngx_stream_variable_t;
type Compile = unsafe extern "C" fn(*mut ngx_stream_compile_complex_value_t) -> ngx_int_t;
type Evaluate = unsafe extern "C" fn(
    *mut ngx_stream_session_t,
    *const ngx_stream_complex_value_t,
    *mut ngx_str_t,
) -> ngx_int_t;
type Finalize = unsafe extern "C" fn(*mut ngx_stream_session_t, ngx_uint_t);
type RunPhases = unsafe extern "C" fn(*mut ngx_stream_session_t);

/// The name of a function or variable of the stream module, whose address has type `T`.
struct Symbol<T>(&'static CStr, PhantomData<T>);

const ADD_VARIABLE: Symbol<AddVariable> = Symbol(c"ngx_stream_add_variable", PhantomData);
const COMPILE: Symbol<Compile> = Symbol(c"ngx_stream_compile_complex_value", PhantomData);
const EVALUATE: Symbol<Evaluate> = Symbol(c"ngx_stream_complex_value", PhantomData);
const RUN_PHASES: Symbol<RunPhases> = Symbol(c"ngx_stream_core_run_phases", PhantomData);
const FINALIZE: Symbol<Finalize> = Symbol(c"ngx_stream_finalize_session", PhantomData);
const CORE: Symbol<&ngx_module_t> = Symbol(c"ngx_stream_core_module", PhantomData);

impl<T> Symbol<T> {
    fn find(&self) -> Option<T> {
        let address = cycle::symbol(self.0);
        if address.is_null() {
            return None;
        }
        // SAFETY: the constants above have the types of nginx's declarations.
        Some(unsafe { mem::transmute_copy(&address) })
    }
}

/// This module's entry in nginx's array of main configurations, which is a [`MainConf`], or of
/// server configurations, which is a [`LocConf`].
fn module_conf<'c, T>(all: *mut *mut c_void) -> &'c mut T {
    // SAFETY: `CONTEXT` creates the entries with these types, after nginx has set the index.
    unsafe { &mut *(*all.add(MODULE.ctx_index)).cast() }
}

/// A compiled template, and the function that evaluates it.
#[derive(Clone)]
pub(super) struct Script {
    value: Box<ngx_stream_complex_value_t>,
    evaluate: Evaluate,
}

impl Conf<'_> {
    fn stream(&self) -> &ngx_stream_conf_ctx_t {
        assert!(self.is_stream());
        // SAFETY: that is the type of the context inside `stream`.
        unsafe { &*self.raw().ctx.cast() }
    }

    pub(super) fn server_mut(&mut self) -> &mut LocConf {
        module_conf(self.stream().srv_conf)
    }

    pub(super) fn compile_script(&self, template: &str) -> Option<Script> {
        let mut source = self.pool().argument(template)?;
        // SAFETY: the source lives in the configuration's pool. Both structures start zeroed.
        unsafe {
            let mut script = Script {
                value: Box::new(mem::zeroed()),
                evaluate: EVALUATE.find()?,
            };
            let mut job = ngx_stream_compile_complex_value_t {
                cf: self.as_ptr(),
                value: &mut source,
                complex_value: &mut *script.value,
                ..mem::zeroed()
            };
            let compile = COMPILE.find()?;
            let result = compile(&mut job);
            (result == code::OK).then_some(script)
        }
    }

    /// Puts `handler` first in a phase's list, whatever the order of the modules. nginx runs the
    /// preaccess phase from last to first, so the handler follows `set`, as `limit_conn` does.
    fn add_stream_handler(
        &mut self,
        phase: u32,
        handler: extern "C" fn(Session<'_>) -> ngx_int_t,
    ) -> Option<()> {
        // SAFETY: the core module's configuration has this type, and its phases hold handlers,
        // which a `Session` is ABI-compatible with.
        unsafe {
            let core = CORE.find()?;
            let core = (*self.stream().main_conf.add(core.ctx_index))
                .cast::<ngx_stream_core_main_conf_t>();
            let handlers = &mut (*core).phases[phase as usize].handlers;
            ptr::NonNull::new(ngx_array_push(handlers))?
                .cast()
                .write(handler);
            handlers.as_slice_mut::<usize>().rotate_right(1);
        }
        Some(())
    }
}

extern "C" fn preconfiguration(cf: Parser<'_>) -> ngx_int_t {
    tables::begin_block(cf, |_| Some(()))
}

extern "C" fn postconfiguration(cf: Parser<'_>) -> ngx_int_t {
    Conf::run(cf, CODES, |cf| install(cf).ok_or_else(out_of_memory))
}

/// Registers the variables and the phase handlers.
fn install(cf: &mut Conf<'_>) -> Option<()> {
    add_variables(cf)?;
    let draft = &*cf.draft();
    // A reservation holds an estimate of the cost, which is settled when the session ends.
    let settles =
        |catalog: &Catalog| catalog.reserves() || rejections::are_possible(draft, catalog);
    if draft
        .plan
        .as_ref()
        .is_some_and(|plan| settles(&plan.catalog))
    {
        cf.add_stream_handler(LOG, log_handler)?;
    }
    cf.add_stream_handler(PREACCESS, preaccess_handler)
}

/// Defines the variables, later than in `http`. The stream core has no table of variables before
/// its own preconfiguration, which may follow this module's. Postconfiguration is still early
/// enough, since the core resolves names only after that.
fn add_variables(cf: &mut Conf<'_>) -> Option<()> {
    for name in vars::SHARED_NAMES {
        let add = ADD_VARIABLE.find()?;
        let mut name = ngx_str(name.as_bytes());
        // SAFETY: nginx copies the name, and returns a variable in its pool or null.
        let variable =
            unsafe { add(cf.as_ptr(), &mut name, NGX_STREAM_VAR_NOCACHEABLE as _).as_mut()? };
        variable.get_handler = raw(Getter(get));
        variable.data = &raw const variable.name as usize;
    }
    Some(())
}

extern "C" fn get(
    s: Session<'_>,
    out: &mut mem::MaybeUninit<ngx_stream_variable_value_t>,
    name: &ngx_str_t,
) -> ngx_int_t {
    vars::answer(out, || vars::shared_value(s, name.as_bytes()))
}

/// A session during one callback. It lives in its connection's pool.
type Session<'s> = Handle<'s, ngx_stream_session_t>;

/// Identifies a parked session, as its read handler.
static STAY_PARKED: unsafe extern "C" fn(*mut ngx_event_t) = {
    extern "C" fn stay_parked(_: *mut ngx_event_t) {}
    stay_parked
};

impl<'s> Subject<'s> for Session<'s> {
    const LIMITING: &'static str = "limiting connections";

    /// The handler that its read event had.
    type Suspended = ngx_event_handler_pt;

    fn address(self) -> usize {
        self.as_ptr().addr()
    }

    fn client(self) -> Handle<'s, ngx_connection_t> {
        self.connection()
    }

    fn pool(self) -> Pool<'s> {
        Pool::of(self.connection().memory())
    }

    fn ready(self) -> Option<&'s Ready> {
        module_conf::<MainConf>(self.get().main_conf)
            .ready
            .as_deref()
    }

    fn loc(self) -> Option<&'s LocConf> {
        Some(module_conf(self.get().srv_conf))
    }

    fn evaluate(self, text: &'s Text) -> Option<&'s [u8]> {
        let Form::Stream(script) = &text.0 else {
            return None;
        };
        let mut value = ngx_str_t::empty();
        // SAFETY: nginx only reads the script. The result is in the configuration or the pool.
        unsafe {
            if (script.evaluate)(self.as_ptr(), &*script.value, &mut value) != code::OK {
                return None;
            }
            Some(&*ptr::from_ref(value.as_bytes()))
        }
    }

    fn suspend(self) -> Option<Self::Suspended> {
        let read = self.connection().read();
        Some(read.edit(|event| event.handler.replace(STAY_PARKED)))
    }

    /// With `proxy_half_close`, a client that has closed its side has not left.
    fn watch(self) {
        let has_half_close = self.ready().is_some_and(|ready| ready.has_half_close);
        stream_watch::watch(self.connection(), has_half_close);
    }

    fn wake(self, handler: Self::Suspended) {
        let read = self.connection().read();
        read.edit(|event| event.handler = handler);
        if let Some(run_phases) = RUN_PHASES.find() {
            // SAFETY: the session is not used after the call, which may free it.
            unsafe { run_phases(self.as_ptr()) };
        }
    }

    fn has_error_status(self) -> bool {
        self.get().status >= 400
    }

    fn is_rejected_by_nginx(self) -> bool {
        /// nginx's `NGX_STREAM_LIMIT_CONN_REJECTED`, which is in no header.
        const LIMIT_CONN_REJECTED: u32 = 2;
        self.get().limit_conn_status() == LIMIT_CONN_REJECTED
    }

    fn is_parked(self) -> bool {
        let handler = self.connection().read().get().handler;
        handler.is_some_and(|handler| ptr::fn_addr_eq(handler, STAY_PARKED))
    }

    /// The caller also checks that no upstream has received anything, and then waives a reserved
    /// cost.
    fn has_failed_early(self) -> bool {
        self.get().status >= 400
    }
}

/// Applies the rules, and then the caps. nginx calls this again when a parked session resumes. A
/// session that nginx's `pass` directive hands to another server keeps its state there.
extern "C" fn preaccess_handler(s: Session<'_>) -> ngx_int_t {
    let Some(limits) = s.loc().map(|loc| &loc.early) else {
        return code::DECLINED;
    };
    if limits.postpones_rules {
        return apply_postponed(s, limits);
    }
    match apply_rules(s, limits, Pass::Whole) {
        code::DECLINED => apply_caps(s, limits),
        result => result,
    }
}

/// Keeps the order of [`order`] in a single handler, since `stream` has no `limit_req` to run
/// between two. A session that resumes skips the steps that it has passed.
#[cold]
fn apply_postponed<'s>(s: Session<'s>, limits: &'s Limits) -> ngx_int_t {
    let resumed = resumed_stage(s);
    if resumed.is_none() {
        let has_queued_caps = limits.has_queued_caps;
        let result = apply_rules(s, limits, Pass::BeforeDelays { has_queued_caps });
        if result != code::DECLINED {
            return result;
        }
    }
    // Caps with a queue come before the rules, so a session that has waited for a rule is past
    // them.
    let has_caps_decided = limits.has_queued_caps && resumed == Some(Stage::Rules);
    let apply_rules = |pass| apply_rules(s, limits, pass);
    if has_caps_decided {
        return apply_rules(Pass::Whole);
    }
    order::queue_and_take(s, limits, apply_rules, || apply_caps(s, limits))
}

fn apply_rules<'s>(s: Session<'s>, limits: &'s Limits, pass: Pass) -> ngx_int_t {
    if limits.rules.is_empty() {
        return code::DECLINED;
    }
    let state = s.pool().state();
    guarded(s, state.is_none(), |context| {
        context.decide(
            Stage::Rules,
            pass,
            limits,
            state,
            |context, answer, _, _| {
                context.log_decision(answer);
                match answer.status {
                    Status::Rejected => REJECTED,
                    _ => code::DECLINED,
                }
            },
        )
    })
}

fn apply_caps<'s>(s: Session<'s>, limits: &'s Limits) -> ngx_int_t {
    if limits.caps.is_empty() {
        return code::DECLINED;
    }
    guarded(s, s.pool().state().is_none(), |context| {
        match context.limit_conn(limits) {
            // `None` admits, and `Some` is a rejection. `Err` is the handler's result as it stands,
            // usually `NGX_AGAIN` for a session that waits.
            Ok(None) => code::DECLINED,
            Ok(Some(_)) => REJECTED,
            Err(code) => code,
        }
    })
}

/// Ends the session of a connection, which may free both.
pub(super) fn finalize(connection: Handle<'_, ngx_connection_t>, status: ngx_uint_t) {
    let session = connection.get().data.cast();
    if let Some(finalize_session) = FINALIZE.find() {
        // SAFETY: a connection's data is its session once the phases run. Neither is used
        // afterwards.
        unsafe { finalize_session(session, status) };
    }
}

extern "C" fn log_handler(s: Session<'_>) -> ngx_int_t {
    rejections::settle(s);
    outcome::on_close(s)
}

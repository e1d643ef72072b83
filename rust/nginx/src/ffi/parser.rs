//! A safe handle to nginx's configuration parser. Every callback of the configuration runs through
//! [`Conf::run`], which turns errors and panics into nginx's results.

use std::ffi::CStr;

use gabion_rule::Place;
use ngx::core::CoreModuleMainConf as _;
use ngx::ffi::{
    ngx_array_push, ngx_array_t, ngx_conf_t, ngx_hash_key_t, ngx_http_complex_value_t,
    ngx_http_handler_pt, ngx_http_phases, ngx_http_variable_t, ngx_str_t, ngx_uint_t,
};
use ngx::http::{
    HttpModuleConfExt, HttpModuleLocationConf, HttpModuleMainConf, HttpModuleServerConf,
    NgxHttpCoreModule,
};

use super::conf::{Draft, LocConf, MainConf, Ready};
use super::handle::{Handle, raw};
use super::log;
use super::pool::Pool;
use super::request::Handler;
use super::tables::{Module, Root};
use crate::config::error::ConfError;

/// The start of `auth_basic`'s location configuration, which no header declares.
#[repr(C)]
struct AuthBasic {
    realm: *const ngx_http_complex_value_t,
}

/// The start of `auth_request`'s location configuration, which no header declares.
#[repr(C)]
struct AuthRequest {
    uri: ngx_str_t,
    /// Each element starts with a variable's index.
    assignments: *const ngx_array_t,
}
use crate::request::evaluate::Block;

/// The parser as nginx passes it.
pub(super) type Parser<'c> = Handle<'c, ngx_conf_t>;

/// The parser during one callback. `'c` is within the configuration's lifetime.
pub(super) struct Conf<'c>(Parser<'c>);

/// What a kind of callback returns to nginx.
pub(super) struct Results<T> {
    pub(super) success: T,
    pub(super) failure: T,
}

/// The names of the variables in a configuration.
pub(super) struct Variables {
    /// The variables that a module or a directive defines.
    defined: Vec<String>,
    /// The prefixes of families of variables, such as `http_`.
    prefixes: Vec<String>,
    /// The variables to which the configuration refers, in the order of nginx's indices.
    pub(super) used: Vec<String>,
}

impl Variables {
    pub(super) fn is_defined(&self, name: &str) -> bool {
        self.defined.iter().any(|known| known == name)
            || self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }
}

impl<'c> Conf<'c> {
    /// Runs the body of a callback. Errors and panics are logged, and are a failure.
    pub(super) fn run<T: Copy>(
        cf: Parser<'c>,
        results: Results<T>,
        body: impl FnOnce(&mut Conf<'_>) -> Result<(), ConfError>,
    ) -> T {
        let mut cf = Conf(cf);
        super::caught(results.failure, || match body(&mut cf) {
            Ok(()) => results.success,
            Err(error) => {
                cf.report(log::EMERG, &error.to_string());
                results.failure
            }
        })
    }

    pub(super) fn as_ptr(&self) -> *mut ngx_conf_t {
        self.0.as_ptr()
    }

    pub(super) fn raw(&self) -> &ngx_conf_t {
        self.0.get()
    }

    pub(super) fn pool(&self) -> Pool<'c> {
        Pool::of(self.0.memory())
    }

    /// Logs a line with the current file and line number.
    pub(super) fn report(&self, level: ngx_uint_t, text: &str) {
        ngx::ngx_conf_log_error!(level, self.as_ptr(), "gabion: {text}");
    }

    pub(super) fn main_mut(&mut self) -> &mut MainConf {
        Root::main_conf_mut(self.raw()).expect("nginx creates it on loading the module")
    }

    pub(super) fn draft(&mut self) -> &mut Draft {
        &mut self.main_mut().draft
    }

    /// Whether the parser is inside `stream`. It is still false during that block's
    /// preconfiguration.
    pub(super) fn is_stream(&self) -> bool {
        // This is the value of `NGX_STREAM_MODULE`, which an nginx without `stream` does not
        // declare.
        self.raw().module_type == u32::from_le_bytes(*b"STRM") as ngx_uint_t
    }

    /// The module's part of the current block: a level of `http`, or a level of `stream`.
    pub(super) fn loc_mut(&mut self) -> &mut LocConf {
        #[cfg(ngx_stream)]
        if self.is_stream() {
            return self.server_mut();
        }
        Module::location_conf_mut(self.raw()).expect("nginx creates it on entering a block")
    }

    /// The complete configuration. `None` until nginx has read all blocks.
    pub(super) fn ready(&self) -> Option<&'c Ready> {
        Root::main_conf(self.raw())?.ready.as_deref()
    }

    /// The words of the current directive, and its file and line.
    pub(super) fn directive(&self) -> Result<(Vec<String>, Place), ConfError> {
        let args = self.0.args().ok_or_else(out_of_memory)?;
        // SAFETY: it is an array of strings.
        let args = unsafe { args.get().as_slice::<ngx_str_t>() };
        let mut words = Vec::new();
        for arg in args {
            let Ok(word) = arg.to_str() else {
                return Err(ConfError::new(
                    &text(&args[0]),
                    text(arg),
                    "it is not valid UTF-8",
                ));
            };
            words.push(word.to_owned());
        }
        Ok((words, self.place()))
    }

    /// The current file and line.
    pub(super) fn place(&self) -> Place {
        match self.0.file().map(Handle::get) {
            Some(at) => Place::new(text(&at.file.name), u32::try_from(at.line).unwrap_or(0), 0),
            None => Place::new("command line", 0, 0),
        }
    }

    /// Resolves a path against the directory of the main configuration file.
    pub(super) fn path(&self, path: &str) -> String {
        if path.is_empty() || path.starts_with('/') {
            return path.to_owned();
        }
        text(&self.0.cycle().get().conf_prefix) + path
    }

    /// The main configuration file, as [`Conf::path`] takes it.
    pub(super) fn main_file(&self) -> String {
        let cycle = self.0.cycle().get();
        let path = text(&cycle.conf_file);
        path.strip_prefix(&text(&cycle.conf_prefix))
            .unwrap_or(&path)
            .to_owned()
    }

    /// The prefix or pattern of the current location.
    pub(super) fn location(&self) -> &[u8] {
        NgxHttpCoreModule::location_conf(self.raw()).map_or(&[], |core| core.name.as_bytes())
    }

    pub(super) fn set_content_handler(&mut self, handler: Handler) {
        if let Some(core) = NgxHttpCoreModule::location_conf_mut(self.raw()) {
            core.handler = raw(handler);
        }
    }

    /// Whether the current location has a content handler other than `handler`, as from
    /// `proxy_pass`.
    pub(super) fn has_content_handler_besides(&self, handler: Handler) -> bool {
        let core = NgxHttpCoreModule::location_conf(self.raw());
        let handlers = core.and_then(|core| core.handler).zip(raw(handler));
        handlers.is_some_and(|(installed, other)| !std::ptr::fn_addr_eq(installed, other))
    }

    /// Appends `added` to a phase and returns all its handlers, which nginx runs
    /// from last to first. `None` before postconfiguration, or when nginx is out of memory.
    pub(super) fn phase(
        &mut self,
        phase: ngx_http_phases,
        added: &[Handler],
    ) -> Option<&mut [ngx_http_handler_pt]> {
        let core = NgxHttpCoreModule::main_conf_mut(self.raw())?;
        let array = &mut core.phases[phase as usize].handlers;
        if array.nalloc == 0 {
            return None;
        }
        // SAFETY: the array is initialised and holds handlers; a push returns room for one or null.
        unsafe {
            for handler in added {
                let element = std::ptr::NonNull::new(ngx_array_push(array))?;
                element.cast().write(raw(*handler));
            }
            Some(array.as_slice_mut())
        }
    }

    /// The kind of the level that is being merged.
    pub(super) fn block(&self) -> Block {
        if self.is_stream() {
            // A server of `stream` has no locations, and itself plays their role.
            return Block::Location;
        }
        match NgxHttpCoreModule::location_conf(self.raw()) {
            // nginx makes a location without a name for each `if` and `limit_except`.
            Some(core) if core.noname() != 0 => Block::Branch,
            Some(core) if !core.name.is_empty() => Block::Location,
            _ => Block::Server,
        }
    }

    /// The name of the server or location that is being merged.
    pub(super) fn level_name(&self) -> &[u8] {
        if self.is_stream() {
            return b"stream";
        }
        if !matches!(self.block(), Block::Server) {
            return self.location();
        }
        NgxHttpCoreModule::server_conf(self.raw()).map_or(&[], |core| core.server_name.as_bytes())
    }

    /// Whether only a redirect can reach the level that is being merged.
    pub(super) fn is_internal_location(&self) -> bool {
        let core = NgxHttpCoreModule::location_conf(self.raw());
        core.is_some_and(|core| core.internal != 0 || core.named() != 0)
    }

    /// The configuration that one of nginx's own modules has for the level that is being merged.
    /// Those modules are linked statically, so they have merged the level already.
    ///
    /// # Safety
    /// `T` is the start of that module's location configuration.
    unsafe fn stock_location_conf<T>(&self, name: &CStr) -> Option<&T> {
        // SAFETY: modules have names, and the caller vouches for the type.
        unsafe {
            let mut modules = self.0.cycle().modules().iter();
            let module = modules.find(|module| CStr::from_ptr(module.name) == name)?;
            Some(self.raw().http_location_conf_unchecked(module)?.as_ref())
        }
    }

    /// The `auth_request` of the level that is being merged, unless it is off.
    fn auth_request(&self) -> Option<&AuthRequest> {
        // SAFETY: the type describes that module's structure.
        let conf: &AuthRequest =
            unsafe { self.stock_location_conf(c"ngx_http_auth_request_module")? };
        (!conf.uri.is_empty()).then_some(conf)
    }

    /// Whether `auth_basic` or `auth_request` is in force in the level that is being merged.
    pub(super) fn checks_password(&self) -> bool {
        // SAFETY: the type describes that module's structure, whose merged realm is null or valid.
        let realm = unsafe {
            let conf: Option<&AuthBasic> = self.stock_location_conf(c"ngx_http_auth_basic_module");
            conf.and_then(|conf| conf.realm.as_ref())
        };
        realm.is_some_and(|realm| realm.value.as_bytes() != b"off") || self.auth_request().is_some()
    }

    /// The variables that `auth_request_set` assigns in the level that is being merged. `None` if
    /// the level has no `auth_request` or no assignments, or nginx lacks that module.
    pub(super) fn auth_request_variables(&self) -> Option<Vec<String>> {
        let conf = self.auth_request()?;
        // SAFETY: the merged array is valid or null.
        let indices: Vec<usize> = unsafe {
            let array = conf.assignments.as_ref()?;
            (0..array.nelts)
                .map(|n| *array.elts.byte_add(n * array.size).cast::<usize>())
                .collect()
        };
        let names = self.variables()?.used;
        indices
            .iter()
            .map(|index| names.get(*index).cloned())
            .collect()
    }

    /// The variables of `http` so far. `None` if nginx has no table of them at this point.
    pub(super) fn variables(&self) -> Option<Variables> {
        let core = NgxHttpCoreModule::main_conf(self.raw())?;
        // SAFETY: these are the arrays' element types. `variables` is created on first use.
        unsafe {
            let keys = core
                .variables_keys
                .as_ref()?
                .keys
                .as_slice::<ngx_hash_key_t>();
            Some(Variables {
                defined: keys.iter().map(|key| text(&key.key)).collect(),
                prefixes: names(core.prefix_variables.as_slice()),
                used: match core.variables.nelts {
                    0 => Vec::new(),
                    _ => names(core.variables.as_slice()),
                },
            })
        }
    }
}

/// The error for a failed allocation in the configuration's pool.
pub(super) fn out_of_memory() -> ConfError {
    ConfError::new("http", "", "nginx has no memory")
}

fn names(variables: &[ngx_http_variable_t]) -> Vec<String> {
    variables
        .iter()
        .map(|variable| text(&variable.name))
        .collect()
}

fn text(string: &ngx_str_t) -> String {
    String::from_utf8_lossy(string.as_bytes()).into_owned()
}

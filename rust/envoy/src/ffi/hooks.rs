//! The hooks: the C functions that Envoy calls. The `config` hooks run on its main thread, and the
//! hooks of a request on a worker. No hook lets a panic through, and a request whose hook panics is
//! admitted.
//!
//! The `SAFETY` comments rely on these promises. Envoy passes back the pointers that the `_new`
//! hooks return, until their `_destroy` hooks, and keeps a filter alive for its streams. Its own
//! objects and buffers are valid during a hook.
//!
//! Envoy 1.39 can destroy a stream while it answers or resumes it. A hook therefore rejects or
//! resumes a request as its last step, when nothing borrows the stream any more.

use std::ffi::c_char;
use std::hint::cold_path;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr::{null, null_mut};

use super::abi::{self, Buffer, Object};
use super::headers::HeaderArray;
use super::{HostFilter, HostStream};
use crate::config::Route;
use crate::members::Filter;
use crate::stream::{Step, Stream};

// What a hook tells Envoy: pass the request to the next filter, or stop it here.
const CONTINUE: u32 = 0;
const STOP: u32 = 1;
/// Also holds back the body and trailers, with flow control.
const STOP_ALL: u32 = 4;

/// Runs `body`, and returns `None` if it panics. The panic hook has logged the message by then.
fn caught<T>(body: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(body)).ok()
}

/// Boxes the configuration that `read` returns, for Envoy to hold. On an error it logs each line
/// and returns a null pointer, which makes Envoy reject the configuration.
fn configured<T>(read: impl FnOnce() -> Result<T, String>) -> *mut T {
    let config = caught(|| match read() {
        Ok(config) => Some(config),
        Err(errors) => {
            for error in errors.lines() {
                tracing::error!(event = "config_rejected", "{error}");
            }
            None
        }
    });
    match config.flatten() {
        Some(config) => Box::into_raw(Box::new(config)),
        None => null_mut(),
    }
}

/// Frees a box that a `_new` hook has given to Envoy.
unsafe fn destroy<T>(boxed: *mut T) {
    if !boxed.is_null() {
        // SAFETY: it is from a `_new` hook, and is destroyed once.
        caught(|| drop(unsafe { Box::from_raw(boxed) }));
    }
}

/// A stream and its filter, which Envoy holds as one pointer. A call to Envoy can run another hook
/// before it returns, so hooks take only shared references to this.
struct Bound {
    stream: Stream,
    filter: *const Filter,
}

/// Turns a hook's pointers into references and runs `hook`; `None` if it panics. `array` is space
/// for the list of the request's headers, for a hook that reads them.
#[inline(always)]
unsafe fn on_stream<T>(
    host: Object,
    bound: *const Bound,
    array: Option<&mut HeaderArray>,
    hook: impl FnOnce(&Stream, &Filter, &mut HostStream<'_>) -> T,
) -> Option<T> {
    // SAFETY: it is an argument of the running hook.
    let bound = unsafe { bound.as_ref()? };
    // SAFETY: as above.
    let mut host = unsafe { HostStream::new(host, array) };
    // SAFETY: a filter outlives its streams.
    let filter = unsafe { &*bound.filter };
    let result = caught(|| hook(&bound.stream, filter, &mut host));
    if result.is_none() {
        cold_path();
        caught(|| filter.report_panic());
    }
    result
}

/// Returns the ABI version, or null to make Envoy refuse the module.
#[unsafe(no_mangle)]
extern "C" fn envoy_dynamic_module_on_program_init() -> *const c_char {
    if let Err(missing) = abi::resolve() {
        let least = abi::ENVOY_MIN;
        eprintln!("gabion: this module needs Envoy {least} or later; this one lacks {missing}");
        return null();
    }
    // The module's threads outlive its filters, so Envoy must not unload it with the last of them.
    // SAFETY: `dladdr` fills in the name that `dlopen` reads, or leaves it null.
    unsafe {
        let mut module = std::mem::zeroed();
        // The version string lies in this library, so its address gives the library's path. Opening
        // the loaded library again with `RTLD_NODELETE` pins it in memory.
        libc::dladdr(abi::version().as_ptr().cast(), &mut module);
        libc::dlopen(
            module.dli_fname,
            libc::RTLD_LAZY | libc::RTLD_NOLOAD | libc::RTLD_NODELETE,
        );
    }
    match caught(crate::log::start) {
        Some(()) => abi::version().as_ptr(),
        None => null(),
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_config_new(
    host: Object,
    name: Buffer,
    text: Buffer,
) -> *mut Filter {
    // SAFETY: as in the module's comment.
    let host = unsafe { HostFilter::new(host) };
    // SAFETY: as above.
    let name = unsafe { name.bytes() };
    // SAFETY: as above.
    let text = unsafe { text.bytes() };
    configured(|| Filter::new(&host, &String::from_utf8_lossy(name), text))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_config_scheduled(
    host: Object,
    filter: *const Filter,
) {
    // SAFETY: as in the module's comment.
    caught(|| unsafe { (*filter).on_main_thread(&HostFilter::new(host)) });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_config_destroy(filter: *mut Filter) {
    // SAFETY: as in the module's comment.
    unsafe { destroy(filter) }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_per_route_config_new(
    _name: Buffer,
    text: Buffer,
) -> *mut Route {
    // SAFETY: as in the module's comment.
    configured(|| Route::parse(unsafe { text.bytes() }))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_per_route_config_destroy(
    route: *mut Route,
) {
    // SAFETY: as in the module's comment.
    unsafe { destroy(route) }
}

#[unsafe(no_mangle)]
extern "C" fn envoy_dynamic_module_on_http_filter_new(filter: *const Filter) -> *mut Bound {
    let stream = Stream::default();
    Box::into_raw(Box::new(Bound { stream, filter }))
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_request_headers(
    host: Object,
    stream: *const Bound,
) -> u32 {
    let mut array = HeaderArray::uninit();
    // SAFETY: as in the module's comment.
    match unsafe { on_stream(host, stream, Some(&mut array), Stream::start) } {
        // `None` means that the step has panicked, which admits the request.
        Some(Step::Pass) | None => CONTINUE,
        Some(Step::Answered) => STOP,
        Some(Step::Reject(rejection)) => {
            cold_path();
            // SAFETY: as in the module's comment.
            unsafe { HostStream::new(host, None) }.reject(&rejection);
            STOP
        }
        Some(Step::Wait) => STOP_ALL,
    }
}

/// Runs on a waiting request's worker, once the wait has ended on the background thread.
#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_scheduled(
    host: Object,
    stream: *const Bound,
) {
    let mut array = HeaderArray::uninit();
    // SAFETY: as in the module's comment.
    let step = unsafe { on_stream(host, stream, Some(&mut array), Stream::wake) };
    // SAFETY: as above.
    let host = unsafe { HostStream::new(host, None) };
    match step {
        Some(Step::Pass) | None => host.resume(),
        Some(Step::Reject(rejection)) => host.reject(&rejection),
        // Envoy has answered the request itself, or another wait has begun.
        Some(Step::Answered | Step::Wait) => {}
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_response_headers(
    host: Object,
    stream: *const Bound,
) -> u32 {
    // SAFETY: as in the module's comment.
    unsafe { on_stream(host, stream, None, Stream::respond) };
    CONTINUE
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_response_trailers(
    host: Object,
    stream: *const Bound,
) -> u32 {
    // SAFETY: as in the module's comment.
    unsafe {
        on_stream(host, stream, None, |stream, _, host| {
            stream.on_trailers(host)
        })
    };
    CONTINUE
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_stream_complete(
    host: Object,
    stream: *const Bound,
) {
    // SAFETY: as in the module's comment.
    unsafe { on_stream(host, stream, None, |stream, _, host| stream.complete(host)) };
}

#[unsafe(no_mangle)]
unsafe extern "C" fn envoy_dynamic_module_on_http_filter_destroy(stream: *mut Bound) {
    // SAFETY: as in the module's comment.
    unsafe { destroy(stream) }
}

/// Defines the hooks that Envoy requires and the module has no use for. As in the hooks above,
/// the C calling convention lets a function leave out arguments at the end.
macro_rules! unused {
    ($($name:literal)*) => {$(
        const _: () = {
            #[unsafe(export_name = concat!("envoy_dynamic_module_on_http_filter_", $name))]
            extern "C" fn hook() -> u32 {
                CONTINUE
            }
        };
    )*};
}

unused! {
    "request_body" "request_trailers" "response_body" "local_reply"
    "http_callout_done" "http_stream_headers" "http_stream_data" "http_stream_trailers"
    "http_stream_complete" "http_stream_reset"
    "downstream_above_write_buffer_high_watermark" "downstream_below_write_buffer_low_watermark"
}

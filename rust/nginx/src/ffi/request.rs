//! A safe handle to an HTTP request, valid during one callback from nginx.

use std::hint::cold_path;
use std::{mem, ptr};

use gabion::http_request::UNSERVED_STATUS_MIN;
use gabion_pipeline::clients::is_forwarded;
use gabion_rule::Monotonic;
use ngx::ffi::{
    ngx_connection_t, ngx_hash_key, ngx_http_complex_value_t, ngx_http_core_get_method,
    ngx_http_core_run_phases, ngx_http_get_variable, ngx_http_post_request,
    ngx_http_posted_request_t, ngx_http_request_t, ngx_http_run_posted_requests,
    ngx_http_send_response, ngx_int_t, ngx_worker,
};
use ngx::http::{HttpModuleLocationConf, HttpModuleMainConf, NgxHttpCoreModule};

use super::conf::{LocConf, Ready};
use super::delay::STAY_PARKED;
use super::handle::{Handle, Hook, Owned, Zeroed as _};
use super::headers::{entries, find};
use super::log::Log;
use super::pool::{Pool, ngx_str};
use super::subject::Subject;
use super::tables::Module;
use super::text::Text;
use super::{body_room, code, masked_log};
use crate::request::evaluate::State;
use crate::request::reported::Upstream;

/// A request during one callback. What lives for `'r` outlives it.
pub(super) type Request<'r> = Handle<'r, ngx_http_request_t>;

/// A phase handler, content handler, filter or event handler.
pub(super) type Handler<T = ngx_int_t> = Hook<ngx_http_request_t, T>;

/// The ordinal of this worker process.
pub(super) fn worker() -> usize {
    // SAFETY: nginx sets it once, before the worker serves.
    unsafe { ngx_worker }
}

/// Monotonic time from the C library, which is where nginx's timers get theirs.
pub(super) fn monotonic_now() -> Monotonic {
    // SAFETY: all zeros is a valid `timespec`, and the call only writes to it.
    let time = unsafe {
        let mut time = mem::zeroed();
        libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time);
        time
    };
    Monotonic::from_nanos(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64)
}

impl<'r> Subject<'r> for Request<'r> {
    const LIMITING: &'static str = "limiting requests";

    /// The list entry with which `wake` posts the request. It is allocated on parking, so that
    /// waking cannot fail.
    type Suspended = Handle<'r, ngx_http_posted_request_t>;

    fn address(self) -> usize {
        self.as_ptr().addr()
    }

    #[inline(always)]
    fn client(self) -> Handle<'r, ngx_connection_t> {
        self.connection()
    }

    #[inline(always)]
    fn pool(self) -> Pool<'r> {
        Pool::of(self.memory())
    }

    fn ready(self) -> Option<&'r Ready> {
        Module::main_conf(self.get())?.ready.as_deref()
    }

    fn loc(self) -> Option<&'r LocConf> {
        Module::location_conf(self.get())
    }

    #[inline(always)]
    fn evaluate(self, text: &'r Text) -> Option<&'r [u8]> {
        text.in_request(self)
    }

    /// Parks the request by replacing its write handler. The connection is not watched for a client
    /// that leaves until `watch` is called, because most waits are short, and nginx serves some
    /// requests whose client has closed its side.
    fn suspend(self) -> Option<Self::Suspended> {
        let posted = self.pool().store(Owned::new())?;
        self.edit(|r| r.write_event_handler = STAY_PARKED);
        Some(Owned::handle(posted))
    }

    fn watch(self) {
        body_room::make_room(self);
        let _ = self.watch_client(); // otherwise the queue's timeout ends the request
    }

    fn wake(self, posted: Self::Suspended) {
        // A request that nginx is terminating has another handler.
        if self.is_parked() {
            self.unwatch_client();
            self.edit(|r| r.write_event_handler = Some(ngx_http_core_run_phases));
            // SAFETY: the request is not used after the last call, which may free it.
            unsafe {
                ngx_http_post_request(self.as_ptr(), posted.as_ptr());
                ngx_http_run_posted_requests(self.connection().as_ptr());
            }
        }
    }

    fn with_masked_log(self, write: impl FnOnce(Log<'r>)) {
        match self.ready() {
            Some(ready) => masked_log::with(self, &ready.settings.formatter, write),
            None => write(self.log()),
        }
    }

    fn target(self) -> &'r [u8] {
        self.get().unparsed_uri.as_bytes()
    }

    fn each_forwarded_header(self, visit: &mut dyn FnMut(&[u8], &[u8])) {
        for header in entries(&self.get().headers_in.headers).map(Handle::get) {
            if is_forwarded(header.key.as_bytes()) {
                visit(header.key.as_bytes(), header.value.as_bytes());
            }
        }
    }

    /// Puts the client's method back while `text` is evaluated. This works because nginx does not
    /// cache `$request_method`.
    #[inline(always)]
    fn evaluate_as_sent(self, text: &'r Text) -> Option<&'r [u8]> {
        let Some(method) = self.replaced_method() else {
            return self.evaluate(text);
        };
        cold_path();
        let present = self.edit(|r| mem::replace(&mut r.method_name, ngx_str(method)));
        let value = self.evaluate(text);
        self.edit(|r| r.method_name = present);
        value
    }

    /// `err_status` is 0 for a denial's own body, for status 444, and after `error_page ... =`.
    fn has_error_status(self) -> bool {
        self.get().err_status != 0 || (self.status() >= 400 && !self.has_upstream())
    }

    fn is_rejected_by_nginx(self) -> bool {
        self.variable("limit_req_status") == b"REJECTED"
            || self.variable("limit_conn_status") == b"REJECTED"
    }

    fn is_parked(self) -> bool {
        let handlers = self.get().write_event_handler.zip(STAY_PARKED);
        handlers.is_some_and(|(handler, parked)| ptr::fn_addr_eq(handler, parked))
    }

    /// Whether the request failed, and only an upstream can have served it. The caller then asks
    /// whether one did. Any status from 300 on is a failure here, and so is an `error_page`.
    ///
    /// It is false for content without an upstream, such as Lua's, which may have done the reserved
    /// work before it failed.
    fn has_failed_early(self) -> bool {
        let has_content = self
            .state()
            .is_some_and(|state| state.has_reached_content.get());
        // A request whose QUIC connection has closed has the status 0.
        let has_failed =
            matches!(self.status(), 0 | UNSERVED_STATUS_MIN..) || self.get().err_status != 0;
        has_failed && (self.has_upstream() || !has_content)
    }

    /// An upstream's address identifies it, since nginx allocates each one anew and frees none
    /// before the request ends.
    fn upstream(self) -> Option<Upstream> {
        Some(self.latest_upstream()?.as_ptr().addr())
    }

    /// Whether the latest upstream has sent the head of a response.
    fn has_answer(self) -> bool {
        self.upstream_status() != 0
    }

    /// `err_status` is the status that `error_page` has fixed for the response, or 0.
    fn is_error_page(self) -> bool {
        self.get().err_status >= 400
    }

    /// Whether the request failed before any upstream received it, and got only an error page. It
    /// then does not pay its reserved cost.
    ///
    /// The response must be complete. The error page may come from the application, and a client
    /// could otherwise avoid its cost by hanging up.
    fn has_got_only_error_page(self) -> bool {
        self.is_error_page()
            && self
                .state()
                .is_some_and(|state| state.has_failed_unserved.get())
            && !self.variable("request_completion").is_empty()
    }
}

impl<'r> Request<'r> {
    /// The value of one of nginx's own variables, which is empty if it has none. This stands in for
    /// the request's bit fields, which the bindings misplace in newer versions of nginx.
    #[cold]
    fn variable(self, name: &str) -> &'r [u8] {
        let mut name = ngx_str(name.as_bytes());
        // SAFETY: nginx only reads the name. It returns null, or a value in the request's pool.
        let value = unsafe {
            let key = ngx_hash_key(name.data, name.len);
            ngx_http_get_variable(self.as_ptr(), &mut name, key).as_ref()
        };
        match value {
            Some(value) if value.not_found() == 0 => value.as_bytes(),
            _ => &[],
        }
    }

    /// `$status`.
    pub(super) fn status(self) -> u16 {
        let status = match self.get().err_status {
            0 => self.get().headers_out.status,
            error => error,
        };
        status.try_into().unwrap_or(u16::MAX)
    }

    /// 0 until the latest upstream has answered.
    fn upstream_status(self) -> ngx::ffi::ngx_uint_t {
        self.latest_upstream()
            .map_or(0, |upstream| upstream.get().headers_in.status_n)
    }

    /// The status with which the request failed, or its upstream answered, before a redirect. The
    /// upstream's takes precedence.
    pub(super) fn earlier_status(self) -> Option<u16> {
        match (self.upstream_status(), self.get().err_status) {
            (0, 0) => None,
            (0, status) | (status, _) => status.try_into().ok(),
        }
    }

    /// The first response header called `name`.
    pub(super) fn response_header(self, name: &str) -> Option<&'r [u8]> {
        match name {
            // nginx keeps this header in a field of its own, outside the list.
            "content-type" => Some(self.get().headers_out.content_type.as_bytes()),
            _ => find(&self.get().headers_out.headers, name),
        }
    }

    /// The first trailer called `name`.
    pub(super) fn response_trailer(self, name: &str) -> Option<&'r [u8]> {
        find(&self.get().headers_out.trailers, name)
    }

    /// Whether it is a client's request, and not a subrequest.
    pub(super) fn is_main(self) -> bool {
        ptr::eq(self.get().main, self.as_ptr())
    }

    pub(super) fn has_upstream(self) -> bool {
        self.latest_upstream().is_some()
    }

    pub(super) fn method(self) -> &'r [u8] {
        self.get().method_name.as_bytes()
    }

    /// The client's method, if `error_page` or `X-Accel-Redirect` has changed it to GET. nginx
    /// builds a request line for HTTP/2 and HTTP/3 too.
    ///
    /// nginx gives such a request one static string as its method, so comparing the pointer detects
    /// the change. The original method is the first word of the request line.
    #[inline]
    fn replaced_method(self) -> Option<&'r [u8]> {
        let r = self.get();
        // SAFETY: nginx never changes this string, which it gives to such requests.
        let replacement = unsafe { ngx_http_core_get_method.data };
        if r.method_name.data != replacement || !self.is_main() {
            return None;
        }
        cold_path();
        let mut words = r.request_line.as_bytes().split(|byte| *byte == b' ');
        words.next().filter(|method| *method != b"GET")
    }

    /// The decoded, normalised path.
    pub(super) fn path(self) -> &'r [u8] {
        self.get().uri.as_bytes()
    }

    /// The raw query string.
    pub(super) fn args(self) -> &'r [u8] {
        self.get().args.as_bytes()
    }

    /// The prefix or pattern of the current location.
    pub(super) fn location(self) -> &'r [u8] {
        NgxHttpCoreModule::location_conf(self.get()).map_or(&[], |core| core.name.as_bytes())
    }

    /// The first request header called `name`.
    pub(super) fn header(self, name: &str) -> Option<&'r [u8]> {
        let mut headers = entries(&self.get().headers_in.headers).map(Handle::get);
        let found =
            headers.find(|header| header.key.as_bytes().eq_ignore_ascii_case(name.as_bytes()));
        found.map(|header| header.value.as_bytes())
    }

    /// The module's decisions on the request so far. `None` if it has not seen the request.
    #[inline(always)]
    pub(super) fn state(self) -> Option<&'r State<'r>> {
        self.pool().state()
    }

    pub(super) fn state_or_default(self) -> Option<&'r State<'r>> {
        self.pool().state_or_default()
    }

    /// Sends a whole response. A content handler returns the result.
    pub(super) fn send(self, status: u16, content_type: &str, body: &[u8]) -> ngx_int_t {
        let content_type = self.pool().copy(content_type.as_bytes());
        let body = self.pool().copy(body);
        let (Some(content_type), Some(body)) = (content_type, body) else {
            return code::ERROR;
        };
        let mut content_type = ngx_str(content_type);
        // The request's body will be discarded. Clearing `Expect` keeps nginx from first asking the
        // client for that body with 100 Continue.
        self.edit(|r| r.headers_in.expect = ptr::null_mut());
        let mut body = ngx_http_complex_value_t {
            value: ngx_str(body),
            ..ngx_http_complex_value_t::zeroed()
        };
        // SAFETY: both strings are in the pool. A zeroed complex value evaluates to its text.
        unsafe {
            ngx_http_send_response(self.as_ptr(), status.into(), &mut content_type, &mut body)
        }
    }

    /// Sends a response from a phase handler, which returns the result.
    pub(super) fn finish(self, status: u16, content_type: &str, body: &[u8]) -> ngx_int_t {
        // Finalizing here could free the request under its handles. The phase checker finalizes for
        // any code but these three and `NGX_DECLINED`. So they become `SENT`, which is 200, and
        // ends the request like `NGX_OK` in a content handler.
        match self.send(status, content_type, body) {
            code::OK | code::AGAIN | code::DONE => code::SENT,
            error => error,
        }
    }
}

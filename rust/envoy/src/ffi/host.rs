//! Safe wrappers of Envoy's callbacks.
//!
//! A pointer to one of Envoy's objects is valid only until its hook returns. Only a [`Scheduler`]
//! may outlive the hook. The numeric constants are values of enums in Envoy's ABI.

use std::borrow::Cow;
use std::marker::PhantomData;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use tracing::Level;

use super::abi::{Buffer, Object, envoy};
use super::headers::{HeaderArray, Listing};
use crate::response::Rejection;

/// Calls a required callback by its name.
macro_rules! call {
    ($name:ident($($argument:expr),* $(,)?)) => {{
        let callback = envoy().$name;
        // SAFETY: the types here hold an object of Envoy's only during its hook. Envoy reads
        // buffers only during a call, and checks a metric's id and the number of its labels.
        unsafe { callback($($argument),*) }
    }};
}
pub(super) use call;

const ATTRIBUTE_RESPONSE_SIZE: u32 = 21;
const ATTRIBUTE_SOURCE_ADDRESS: u32 = 24;
const ATTRIBUTE_UPSTREAM_LOCAL_ADDRESS: u32 = 51;

/// Which metadata to read: what other filters have set on the request, or what is configured on its
/// route.
#[derive(Clone, Copy)]
pub(crate) enum Metadata {
    Dynamic = 0,
    Route = 1,
}

/// The type that a metadata value last had. Envoy has one getter for each type, and logs an error
/// for each read with the wrong one, so this type is tried first.
#[derive(Default)]
pub(crate) struct LastType(AtomicU8);

const TYPE_STRING: u8 = 0;
const TYPE_NUMBER: u8 = 1;
const TYPE_BOOL: u8 = 2;

/// Whether Envoy only checks its configuration, and will not serve. Call it on the main thread.
pub(crate) fn is_validating() -> bool {
    call!(is_validation_mode())
}

/// Writes a line to Envoy's log. Any thread may call it.
pub(crate) fn log(level: Level, line: &[u8]) {
    // Envoy's levels are 4 for errors, 3 for warnings and 2 for information.
    let level = match level {
        Level::ERROR => 4,
        Level::WARN => 3,
        _ => 2,
    };
    let line = Buffer::of(line);
    match (envoy().log_v2, envoy().log) {
        // SAFETY: Envoy reads the buffers only during the call.
        (Some(log), _) => unsafe { log(level, line, Buffer::of("gabion"), 1) },
        // SAFETY: as above.
        (None, Some(log)) => unsafe { log(level, line) },
        (None, None) => {}
    }
}

/// Whether this Envoy can give the address at the other end of the connection. That can differ from
/// the client's address, which Envoy may take from `x-forwarded-for`.
pub(crate) fn knows_peer() -> bool {
    envoy().http_get_downstream_direct_remote_address.is_some()
}

/// Has `handler` run when the process exits.
pub(crate) fn on_exit(handler: extern "C" fn()) {
    // SAFETY: the module is never unloaded.
    unsafe { libc::atexit(handler) };
}

/// A request, for the duration of one hook. What it returns is valid until a setter is called.
pub(crate) struct HostStream<'h> {
    pub(super) object: Object,
    /// The list of the request's headers, which is fetched at the first read. It has an array only
    /// in the hooks that decide a request.
    pub(super) request_headers: Listing<'h>,
}

impl<'h> HostStream<'h> {
    /// # Safety
    /// `stream` is the argument of the running hook, and the result does not outlive that.
    #[inline(always)]
    pub(super) unsafe fn new(stream: Object, array: Option<&'h mut HeaderArray>) -> Self {
        HostStream {
            object: stream,
            request_headers: Listing::new(array),
        }
    }

    /// Runs a callback that writes its result to a `Buffer`. The callback returns false if it has
    /// no result, which gives `None`.
    pub(super) fn get(&self, call: impl FnOnce(*mut Buffer) -> bool) -> Option<&[u8]> {
        let mut result = Buffer::of("");
        if !call(&mut result) {
            return None;
        }
        // SAFETY: the result borrows `self`, which every setter takes mutably.
        Some(unsafe { result.bytes() })
    }

    /// The string, number or boolean under `key` in the namespace `space`, as text. The type in
    /// `last` is tried first, and `last` is updated if the value has another type.
    pub(crate) fn metadata(
        &self,
        of: Metadata,
        space: &str,
        key: &str,
        last: &LastType,
    ) -> Option<Cow<'_, [u8]>> {
        let first = last.0.load(Relaxed);
        if let Some(value) = self.metadata_of_type(first, of, space, key) {
            return Some(value);
        }
        for other in [TYPE_STRING, TYPE_NUMBER, TYPE_BOOL] {
            if other == first {
                continue;
            }
            if let Some(value) = self.metadata_of_type(other, of, space, key) {
                last.0.store(other, Relaxed);
                return Some(value);
            }
        }
        None
    }

    fn metadata_of_type(
        &self,
        value_type: u8,
        of: Metadata,
        space: &str,
        key: &str,
    ) -> Option<Cow<'_, [u8]>> {
        let of = of as u32;
        let space = Buffer::of(space);
        let key = Buffer::of(key);
        match value_type {
            TYPE_STRING => {
                let text =
                    self.get(|to| call!(http_get_metadata_string(self.object, of, space, key, to)));
                text.map(Cow::from)
            }
            TYPE_NUMBER => {
                let mut number = 0.0;
                let found = call!(http_get_metadata_number(
                    self.object,
                    of,
                    space,
                    key,
                    &mut number
                ));
                found.then(|| number.to_string().into_bytes().into())
            }
            _ => {
                let mut flag = false;
                let found = call!(http_get_metadata_bool(
                    self.object,
                    of,
                    space,
                    key,
                    &mut flag
                ));
                found.then(|| flag.to_string().into_bytes().into())
            }
        }
    }

    /// The type URL and the bytes of the protobuf message in a namespace. `None` if there is none,
    /// or this Envoy lacks the callback.
    pub(crate) fn typed_metadata(&self, of: Metadata, space: &str) -> Option<(&[u8], &[u8])> {
        let read = envoy().http_get_typed_metadata?;
        let mut message = None;
        // One call fills in two buffers, so one `get` is nested in the other.
        let type_url = self.get(|type_url| {
            // SAFETY: as in `call`.
            message = self
                .get(|to| unsafe { read(self.object, of as u32, Buffer::of(space), type_url, to) });
            message.is_some()
        });
        type_url.zip(message)
    }

    /// The value that another filter has stored for the request under `key`. It is copied, because
    /// the next call reuses Envoy's buffer.
    pub(crate) fn filter_state(&self, key: &str) -> Option<Vec<u8>> {
        let key = Buffer::of(key);
        let found = self.get(|to| call!(http_get_filter_state_typed(self.object, key, to)));
        found.map(Vec::from)
    }

    /// The address and port at the other end of the connection. Unless Envoy [`knows_peer`], it is
    /// the client's address instead.
    pub(crate) fn peer(&self) -> Option<&[u8]> {
        match envoy().http_get_downstream_direct_remote_address {
            // SAFETY: as in `call`.
            Some(read) => self.get(|to| unsafe { read(self.object, to) }),
            None => self.remote_address(),
        }
    }

    /// The address and port that Envoy takes for the client's.
    pub(crate) fn remote_address(&self) -> Option<&[u8]> {
        let id = ATTRIBUTE_SOURCE_ADDRESS;
        self.get(|to| call!(http_filter_get_attribute_string(self.object, id, to)))
    }

    /// Whether the request was given a connection to an upstream. Only then does Envoy have a local
    /// address for that connection.
    pub(crate) fn has_reached_upstream(&self) -> bool {
        let id = ATTRIBUTE_UPSTREAM_LOCAL_ADDRESS;
        let address = self.get(|to| call!(http_filter_get_attribute_string(self.object, id, to)));
        address.is_some_and(|address| !address.is_empty())
    }

    /// The bytes that Envoy buffers before it stops reading, if this Envoy tells. 0 is no limit.
    pub(crate) fn buffer_limit(&self) -> Option<u64> {
        let get = envoy().http_get_buffer_limit?;
        // SAFETY: as in `call`.
        Some(unsafe { get(self.object) })
    }

    pub(crate) fn set_buffer_limit(&self, bytes: u64) {
        if let Some(set) = envoy().http_set_buffer_limit {
            // SAFETY: as in `call`.
            unsafe { set(self.object, bytes) };
        }
    }

    pub(crate) fn response_bytes(&self) -> Option<u64> {
        let id = ATTRIBUTE_RESPONSE_SIZE;
        let mut bytes = 0;
        let found = call!(http_filter_get_attribute_int(self.object, id, &mut bytes));
        found.then_some(bytes)
    }

    /// This module's settings on the request's route, if the route has any.
    pub(crate) fn route(&self) -> Option<&'h crate::config::Route> {
        let route = call!(get_most_specific_route_config(self.object));
        // SAFETY: it is null or from the hook that reads routes, and the request keeps its route.
        unsafe { route.cast::<crate::config::Route>().as_ref() }
    }

    pub(crate) fn set_metadata(&mut self, space: &str, key: &str, value: &str) {
        let space = Buffer::of(space);
        let key = Buffer::of(key);
        let value = Buffer::of(value);
        call!(http_set_dynamic_metadata_string(
            self.object,
            space,
            key,
            value
        ))
    }

    /// Answers the request, with `request_rate_limited` as the reason that Envoy's access log
    /// shows. Envoy may destroy the stream before this returns.
    pub(super) fn reject(self, rejection: &Rejection) {
        let headers: Vec<[Buffer; 2]> = rejection
            .headers
            .iter()
            .map(|(name, value)| [Buffer::of(&**name), Buffer::of(value)])
            .collect();
        call!(http_send_response(
            self.object,
            rejection.status.into(),
            headers.as_ptr(),
            headers.len(),
            Buffer::of(&rejection.body),
            Buffer::of("request_rate_limited")
        ))
    }

    /// Passes a stopped request on. Envoy may destroy the stream before this returns.
    pub(super) fn resume(self) {
        call!(http_filter_continue_decoding(self.object))
    }

    pub(crate) fn scheduler(&self) -> Scheduler {
        Scheduler {
            object: call!(http_filter_scheduler_new(self.object)),
            commit: envoy().http_filter_scheduler_commit,
            delete: envoy().http_filter_scheduler_delete,
        }
    }
}

/// A filter's configuration, for the duration of one hook on the main thread.
pub(crate) struct HostFilter<'h>(Object, PhantomData<&'h ()>);

/// A family of counters or gauges in Envoy's statistics.
#[derive(Clone, Copy)]
pub(crate) struct Metric(usize);

impl HostFilter<'_> {
    /// # Safety
    /// As [`HostStream::new`].
    pub(super) unsafe fn new(filter: Object) -> Self {
        HostFilter(filter, PhantomData)
    }

    /// Defines a counter with these label names. If Envoy refuses, the id stays invalid, and Envoy
    /// ignores updates of it.
    pub(crate) fn counter<const N: usize>(&self, name: &str, labels: [&str; N]) -> Metric {
        let name = Buffer::of(name);
        let labels = labels.map(Buffer::of);
        let mut id = usize::MAX;
        call!(http_filter_config_define_counter(
            self.0,
            name,
            labels.as_ptr(),
            N,
            &mut id
        ));
        Metric(id)
    }

    pub(crate) fn gauge(&self, name: &str) -> Metric {
        let name = Buffer::of(name);
        let mut id = usize::MAX;
        call!(http_filter_config_define_gauge(
            self.0,
            name,
            null_mut(),
            0,
            &mut id
        ));
        Metric(id)
    }

    /// Adds `count` to the counter with these label values, which are in the order of its label
    /// names.
    pub(crate) fn add(&self, counter: Metric, labels: &[&str], count: u64) {
        let labels = Vec::from_iter(labels.iter().map(Buffer::of));
        call!(http_filter_config_increment_counter(
            self.0,
            counter.0,
            labels.as_ptr(),
            labels.len(),
            count
        ));
    }

    pub(crate) fn set(&self, gauge: Metric, value: u64) {
        call!(http_filter_config_set_gauge(
            self.0,
            gauge.0,
            null_mut(),
            0,
            value
        ));
    }

    pub(crate) fn scheduler(&self) -> Scheduler {
        Scheduler {
            object: call!(http_filter_config_scheduler_new(self.0)),
            commit: envoy().http_filter_config_scheduler_commit,
            delete: envoy().http_filter_config_scheduler_delete,
        }
    }
}

/// Lets any thread make Envoy call the `scheduled` hook of a stream or filter, on the thread that
/// owns it. Nothing happens if the stream or filter is gone by then.
pub(crate) struct Scheduler {
    object: Object,
    /// Posts the event. Streams and filters have different callbacks for this and for `delete`.
    commit: unsafe extern "C" fn(Object, u64),
    delete: unsafe extern "C" fn(Object),
}

// SAFETY: Envoy allows both calls on any thread.
unsafe impl Send for Scheduler {}
// SAFETY: as above.
unsafe impl Sync for Scheduler {}

impl Scheduler {
    /// Posts the event. Its id is always 0, since the `scheduled` hooks do not read it.
    pub(crate) fn schedule(&self) {
        // SAFETY: the object is valid until it is deleted.
        unsafe { (self.commit)(self.object, 0) }
    }
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        // SAFETY: it is deleted once.
        unsafe { (self.delete)(self.object) }
    }
}

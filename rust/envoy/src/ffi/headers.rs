//! Reads and writes the HTTP headers of one request and its response, through Envoy's callbacks.
//!
//! Rules usually read several request headers, and asking Envoy for each is slow. Envoy copies the
//! name for each lookup, and builds a hash table of all headers for the first name that it does not
//! know. So the first read lists all headers in an array on the hook's stack, which is searched.

use std::cell::Cell;
use std::hint::cold_path;
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::ptr::null_mut;

use super::abi::{Buffer, Object, envoy};
use super::host::{HostStream, call};

/// Room for the headers that Envoy accepts by default, and for the headers that Envoy adds.
const LISTED_MAX: usize = 112;

/// One of a stream's header maps. The values are those of Envoy's ABI.
#[derive(Clone, Copy)]
pub(crate) enum Headers {
    Request = 0,
    Response = 2,
    ResponseTrailers = 3,
}

/// Room for the names and values of one kind of headers.
pub(super) type HeaderArray = MaybeUninit<[[Buffer; 2]; LISTED_MAX]>;

/// The headers in an array, which is filled at the first read. The listing only borrows the array:
/// if the array were a field, the compiler would zero it along with the other fields.
pub(super) struct Listing<'r> {
    state: Cell<State>,
    /// The first element of the `HeaderArray`, or null if there is none.
    array: *mut [Buffer; 2],
    borrowed: PhantomData<&'r mut HeaderArray>,
}

#[derive(Clone, Copy)]
enum State {
    /// Envoy has not been asked for the headers yet.
    Unread,
    /// The array holds this many headers.
    Listed(usize),
    /// There is no array, there are too many headers, or Envoy has none of this kind.
    Unavailable,
}

impl<'r> Listing<'r> {
    /// Without an array, every header is looked up by Envoy.
    #[inline(always)]
    pub(super) fn new(array: Option<&'r mut HeaderArray>) -> Self {
        let (state, array) = match array {
            Some(array) => (State::Unread, array.as_mut_ptr().cast()),
            None => (State::Unavailable, null_mut()),
        };
        Listing {
            state: Cell::new(state),
            array,
            borrowed: PhantomData,
        }
    }

    /// Lists the headers, and asks Envoy for them only the first time. `None` if the caller must
    /// use Envoy's lookups instead.
    ///
    /// # Safety
    /// `stream` is that of the running hook. These headers do not change while `self` is in use.
    #[inline(always)]
    unsafe fn read(&self, stream: Object, of: Headers) -> Option<Listed<'_>> {
        let array = self.array;
        if let State::Unread = self.state.get() {
            let count = call!(http_get_headers_size(stream, of as u32));
            let is_listed =
                count <= LISTED_MAX && call!(http_get_headers(stream, of as u32, array));
            self.state.set(if is_listed {
                State::Listed(count)
            } else {
                State::Unavailable
            });
        }
        let State::Listed(count) = self.state.get() else {
            return None;
        };
        // SAFETY: Envoy has written as many as it counted, and the array is not written again.
        Some(Listed(unsafe { std::slice::from_raw_parts(array, count) }))
    }
}

/// Headers in their order, with their names in lower case.
#[derive(Clone, Copy)]
struct Listed<'l>(&'l [[Buffer; 2]]);

impl<'l> Listed<'l> {
    #[inline(always)]
    fn bytes(header: &'l [Buffer; 2]) -> [&'l [u8]; 2] {
        // SAFETY: the headers do not change while their listing is in use.
        header.map(|part| unsafe { part.bytes() })
    }

    #[inline(always)]
    fn iter(self) -> impl Iterator<Item = [&'l [u8]; 2]> {
        self.0.iter().map(Self::bytes)
    }

    #[inline(always)]
    fn first(self, name: &str) -> Option<&'l [u8]> {
        // Most names differ in length, so that test saves reading their bytes.
        let alike = self.0.iter().filter(|[key, _]| key.len() == name.len());
        for header in alike {
            let [key, value] = Self::bytes(header);
            if key == name.as_bytes() {
                return Some(value);
            }
        }
        None
    }
}

impl HostStream<'_> {
    /// The first value of a header.
    #[inline(never)]
    pub(crate) fn header(&self, of: Headers, name: &str) -> Option<&[u8]> {
        let of = of as u32;
        let name = Buffer::of(name);
        // 0 is the index of the value, and the null pointer declines the number of values.
        self.get(|to| call!(http_get_header(self.object, of, name, to, 0, null_mut())))
    }

    #[inline(always)]
    fn listed_request(&self) -> Option<Listed<'_>> {
        // SAFETY: the module changes no request's headers, and nothing else runs during its hook.
        unsafe { self.request_headers.read(self.object, Headers::Request) }
    }

    /// The first value of a request's header, whose name is in lower case.
    #[inline(never)]
    pub(crate) fn request_header(&self, name: &str) -> Option<&[u8]> {
        let listed = self.listed_request();
        if let Some(value) = listed.and_then(|listed| listed.first(name)) {
            return Some(value);
        }
        // A name that a complete list lacks is absent, except for `host`. Envoy lists that header
        // as `:authority`, and only its own lookup knows both names.
        if listed.is_some() && name != "host" {
            return None;
        }
        cold_path();
        self.header(Headers::Request, name)
    }

    /// Calls `visit` with the name and value of each request header. It visits nothing if the
    /// request has more than `LISTED_MAX` headers.
    pub(crate) fn each_header(&self, visit: &mut dyn FnMut(&[u8], &[u8])) {
        for [name, value] in self.listed_request().into_iter().flat_map(Listed::iter) {
            visit(name, value);
        }
    }

    /// Whether the response surely has no header whose name `is_wanted`. It is false if the headers
    /// cannot be listed, since one of them might be wanted.
    #[inline]
    pub(crate) fn response_lacks(&self, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
        let mut array = HeaderArray::uninit();
        let listing = Listing::new(Some(&mut array));
        // SAFETY: a setter would need `self` mutably.
        let listed = unsafe { listing.read(self.object, Headers::Response) };
        listed.is_some_and(|listed| !listed.iter().any(|[name, _]| is_wanted(name)))
    }

    /// Sets a response header, replacing any of the same name. With `is_new`, the caller knows that
    /// there is none, so the header is just added, which saves Envoy a search.
    #[inline(always)]
    pub(crate) fn set_response_header(&mut self, name: &str, value: &[u8], is_new: bool) {
        let write = match envoy().http_add_header {
            Some(add) if is_new => add,
            _ => envoy().http_set_header,
        };
        let of = Headers::Response as u32;
        // SAFETY: as in `call`.
        unsafe { write(self.object, of, Buffer::of(name), Buffer::of(value)) };
    }
}

//! Allocation in nginx's pools, and the state that hangs off their cleanups.
//!
//! nginx frees a pool as a whole and runs no destructors. A value that needs one is stored with a
//! pool *cleanup*, a callback that nginx runs before it frees the pool. The list of cleanups also
//! serves to find such values again, by the address of their callback.

use std::alloc::Layout;
use std::ffi::c_void;
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::{iter, ptr, slice};

use ngx::allocator::{Allocator, Box};
use ngx::collections::Vec;
use ngx::ffi::{ngx_pool_cleanup_t, ngx_pool_t, ngx_str_t};

use super::caught;
use super::flight::Flight;
use super::handle::Handle;
use crate::request::evaluate::State;

type Cleanup = unsafe extern "C" fn(*mut c_void);

/// Identifies the pool cleanup that holds a [`State`].
///
/// It does nothing, since a state has no destructor.
static STATE_MARKER: Cleanup = {
    extern "C" fn marker(_: *mut c_void) {}
    marker
};

/// Identifies the pool cleanups that hold a [`Flight`].
static DROP_FLIGHT: Cleanup = drop_kept::<Flight<'static>>;

unsafe extern "C" fn drop_kept<T>(kept: *mut c_void) {
    // SAFETY: nginx passes what `keep_as` has stored, once, before it frees the pool.
    caught((), || unsafe { kept.cast::<T>().drop_in_place() });
}

/// A pool whose allocations live for `'p`. Methods return `None` when nginx is out of memory.
pub(super) struct Pool<'p>(ngx::core::Pool, PhantomData<std::cell::Cell<&'p ()>>);

impl<'p> Pool<'p> {
    #[inline(always)]
    pub(super) fn of(pool: Handle<'p, ngx_pool_t>) -> Self {
        // SAFETY: a handle is valid.
        let pool = unsafe { ngx::core::Pool::from_ngx_pool(pool.as_ptr()) };
        Pool(pool, PhantomData)
    }

    /// Moves a value into the pool of a cycle, which drops it. Null if there is no memory.
    pub(super) fn allocate<T>(self, value: T) -> *mut T {
        self.0.allocate(value)
    }

    /// Moves a value without a destructor into the pool.
    #[inline(always)]
    pub(super) fn store<T>(self, value: T) -> Option<&'p mut T> {
        const { assert!(!std::mem::needs_drop::<T>()) };
        Box::try_new_in(value, self.0).ok().map(Box::leak)
    }

    #[inline(always)]
    pub(super) fn copy<T: Copy>(self, items: &[T]) -> Option<&'p [T]> {
        if items.is_empty() {
            return Some(&[]);
        }
        Some(self.reserve::<T>(items.len())?.write_copy_of_slice(items))
    }

    /// Uninitialised room for `len` items.
    #[inline(always)]
    pub(super) fn reserve<T>(self, len: usize) -> Option<&'p mut [MaybeUninit<T>]> {
        let memory = Allocator::allocate(&self.0, Layout::array::<T>(len).ok()?).ok()?;
        // SAFETY: the allocation is new, has the layout of `len` items, and lives for `'p`.
        Some(unsafe { slice::from_raw_parts_mut(memory.cast().as_ptr(), len) })
    }

    /// Copies text as nginx stores a directive's argument: with a NUL after its end, which the
    /// script compiler reads if the text ends in `$`.
    pub(super) fn argument(self, text: &str) -> Option<ngx_str_t> {
        let terminated = self.copy(&[text.as_bytes(), b"\0"].concat())?;
        Some(ngx_str_t {
            len: text.len(),
            ..ngx_str(terminated)
        })
    }

    pub(super) fn collect<T: Copy>(self, items: impl Iterator<Item = T>) -> Option<&'p [T]> {
        let mut all = Vec::new_in(self.0);
        for item in items {
            all.try_reserve(1).ok()?;
            all.push(item);
        }
        Some(all.leak())
    }

    /// The data of the cleanups with this handler, newest first. `T` is the type that goes with it.
    #[inline(always)]
    fn cleanups<T: 'p>(self, handler: Cleanup) -> impl Iterator<Item = &'p T> {
        // SAFETY: the cleanups form a valid list, and only this file uses the handlers.
        unsafe {
            let all = iter::successors(self.0.as_ref().cleanup.as_ref(), |e| e.next.as_ref());
            let ours =
                all.filter(move |entry| entry.handler.is_some_and(|h| ptr::fn_addr_eq(h, handler)));
            ours.map(|entry| &*entry.data.cast())
        }
    }

    /// As `ngx_pool_cleanup_add`, with one allocation for the entry and its data. `make` runs only
    /// if there is memory.
    #[inline(always)]
    fn keep_as<T: 'p>(self, handler: Cleanup, make: impl FnOnce() -> Option<T>) -> Option<&'p T> {
        #[repr(C)]
        struct Entry<T>(ngx_pool_cleanup_t, MaybeUninit<T>);
        let entry = ngx_pool_cleanup_t {
            handler: Some(handler),
            data: ptr::null_mut(),
            next: ptr::null_mut(),
        };
        let mut pool = self.0.clone();
        let Entry(entry, data) = self.store(Entry(entry, MaybeUninit::uninit()))?;
        let data = data.write(make()?);
        entry.data = ptr::from_mut(data).cast();
        // The entry is linked only now, so its handler never runs on data that `make` did not
        // supply.
        entry.next = std::mem::replace(&mut pool.as_mut().cleanup, entry);
        Some(data)
    }

    /// Keeps what `make` returns, and drops it with the pool.
    #[inline(always)]
    pub(super) fn keep_with<T: 'p>(self, make: impl FnOnce() -> Option<T>) -> Option<&'p T> {
        self.keep_as(drop_kept::<T>, make)
    }

    /// The same for a value that [`Pool::flights`] finds again.
    pub(super) fn keep_flight(self, flight: Flight<'p>) -> Option<&'p Flight<'p>> {
        self.keep_as(DROP_FLIGHT, || Some(flight))
    }

    /// The request's flights, newest first.
    pub(super) fn flights(self) -> impl Iterator<Item = &'p Flight<'p>> {
        self.cleanups(DROP_FLIGHT)
    }

    /// The module's state, which subrequests share. It hangs off a cleanup because internal
    /// redirects clear module contexts.
    #[inline(always)]
    pub(super) fn state(self) -> Option<&'p State<'p>> {
        self.cleanups(STATE_MARKER).next()
    }

    /// The state, which is created if needed.
    #[inline(always)]
    pub(super) fn state_or_default(self) -> Option<&'p State<'p>> {
        let (state, ()) = self.state_with(())?;
        Some(state)
    }

    /// Moves `value` into the pool, and creates the state if needed.
    #[inline(always)]
    pub(super) fn state_with<T: 'p>(self, value: T) -> Option<(&'p State<'p>, &'p T)> {
        /// Stores both in one allocation. It starts with the state, which is all that
        /// [`Pool::state`] reads.
        #[repr(C)]
        struct Both<'p, T>(State<'p>, T);
        if let Some(state) = Pool(self.0.clone(), PhantomData).state() {
            return Some((state, self.store(value)?));
        }
        let Both(state, value) =
            self.keep_as(STATE_MARKER, || Some(Both(State::default(), value)))?;
        Some((state, value))
    }

    /// Joins the pieces that `write` passes to its argument.
    pub(super) fn concat(self, write: impl FnOnce(&mut dyn FnMut(&[u8]))) -> Option<&'p [u8]> {
        let mut buffer = Vec::new_in(self.0);
        let mut complete = true;
        write(&mut |piece| match buffer.try_reserve(piece.len()) {
            Ok(()) => buffer.extend_from_slice(piece),
            Err(_) => complete = false,
        });
        if complete { Some(buffer.leak()) } else { None }
    }
}

/// A view of `bytes` for nginx to read.
pub(super) const fn ngx_str(bytes: &[u8]) -> ngx_str_t {
    ngx_str_t {
        len: bytes.len(),
        data: bytes.as_ptr().cast_mut(),
    }
}

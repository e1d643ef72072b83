//! Allocation in nginx's pools, and the state that hangs off their cleanups.

use std::alloc::Layout;
use std::ffi::c_void;
use std::marker::PhantomData;
use std::{iter, ptr, slice};

use ngx::allocator::{Allocator, Box};
use ngx::collections::Vec;
use ngx::ffi::{ngx_pool_cleanup_t, ngx_str_t};

use crate::evaluate::State;

pub(super) type Cleanup = unsafe extern "C" fn(*mut c_void);

/// Identifies the pool cleanup that holds a [`State`].
static STATE_MARKER: Cleanup = {
    extern "C" fn marker(_: *mut c_void) {}
    marker
};

/// A pool whose allocations live for `'p`. Methods return `None` when nginx is out of memory.
pub(super) struct Pool<'p>(ngx::core::Pool, PhantomData<std::cell::Cell<&'p ()>>);

impl<'p> Pool<'p> {
    /// # Safety
    /// The pool is not destroyed during `'p`.
    pub(super) unsafe fn new(pool: ngx::core::Pool) -> Self {
        Pool(pool, PhantomData)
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
        let memory = Allocator::allocate(&self.0, Layout::for_value(items)).ok()?;
        let data = memory.cast::<T>().as_ptr();
        // SAFETY: the allocation is new and has the layout of `items`.
        unsafe {
            data.copy_from_nonoverlapping(items.as_ptr(), items.len());
            Some(slice::from_raw_parts(data, items.len()))
        }
    }

    pub(super) fn collect<T: Copy>(self, items: impl Iterator<Item = T>) -> Option<&'p [T]> {
        let mut all = Vec::new_in(self.0);
        for item in items {
            all.try_reserve(1).ok()?;
            all.push(item);
        }
        Some(all.leak())
    }

    /// The data of the cleanups with this handler, newest first.
    #[inline(always)]
    pub(super) fn cleanups(self, handler: Cleanup) -> impl Iterator<Item = *mut c_void> + 'p {
        // SAFETY: the cleanups form a valid list.
        let all =
            unsafe { iter::successors(self.0.as_ref().cleanup.as_ref(), |e| e.next.as_ref()) };
        let own =
            all.filter(move |entry| entry.handler.is_some_and(|h| ptr::fn_addr_eq(h, handler)));
        own.map(|entry| entry.data)
    }

    /// As `ngx_pool_cleanup_add`, with one allocation for the entry and its data.
    #[inline(always)]
    pub(super) fn add_cleanup<T>(self, handler: Cleanup, data: T) -> Option<&'p mut T> {
        #[repr(C)]
        struct Entry<T>(ngx_pool_cleanup_t, T);
        let mut pool = self.0.clone();
        let entry = ngx_pool_cleanup_t {
            handler: Some(handler),
            data: ptr::null_mut(),
            next: pool.as_ref().cleanup,
        };
        let Entry(entry, data) = self.store(Entry(entry, data))?;
        entry.data = ptr::from_mut(data).cast();
        pool.as_mut().cleanup = entry;
        Some(data)
    }

    /// The module's state, which subrequests share. It hangs off a cleanup because internal
    /// redirects clear module contexts.
    #[inline(always)]
    pub(super) fn state(self) -> Option<&'p State<'p>> {
        // SAFETY: only `state_with` uses the marker, and its data starts with a state.
        unsafe {
            self.cleanups(STATE_MARKER)
                .next()?
                .cast::<State<'p>>()
                .as_ref()
        }
    }

    /// Moves `value` into the pool, and creates the state if needed.
    #[inline(always)]
    pub(super) fn state_with<T>(self, value: T) -> Option<(&'p State<'p>, &'p T)> {
        #[repr(C)]
        struct Both<'p, T>(State<'p>, T);
        if let Some(state) = Pool(self.0.clone(), PhantomData).state() {
            return Some((state, self.store(value)?));
        }
        let Both(state, value) = self.add_cleanup(STATE_MARKER, Both(State::default(), value))?;
        Some((state, value))
    }

    /// Joins the pieces that `write` passes to its argument.
    pub(super) fn concat(self, write: impl FnOnce(&mut dyn FnMut(&[u8]))) -> Option<&'p [u8]> {
        let (mut buffer, mut complete) = (Vec::new_in(self.0), true);
        write(&mut |piece| match buffer.try_reserve(piece.len()) {
            Ok(()) => buffer.extend_from_slice(piece),
            Err(_) => complete = false,
        });
        complete.then(|| &*buffer.leak())
    }
}

/// A view of `bytes` for nginx to read.
pub(super) const fn ngx_str(bytes: &[u8]) -> ngx_str_t {
    ngx_str_t {
        len: bytes.len(),
        data: bytes.as_ptr().cast_mut(),
    }
}

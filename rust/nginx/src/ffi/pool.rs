//! Allocation in nginx's pools.

use std::alloc::Layout;
use std::marker::PhantomData;
use std::slice;

use ngx::allocator::{Allocator, Box};
use ngx::collections::Vec;
use ngx::ffi::ngx_str_t;

/// A pool whose allocations live for `'p`. Methods return `None` when nginx is out of memory.
pub(super) struct Pool<'p>(ngx::core::Pool, PhantomData<&'p ()>);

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

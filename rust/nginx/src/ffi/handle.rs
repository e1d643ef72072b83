//! Pointers to nginx's structures that are known to be valid, for HTTP and stream alike.
//!
//! nginx passes raw pointers, and keeps changing what they point to, so they cannot become lasting
//! Rust references. A `Handle` is a copyable pointer with a lifetime. Its validity is promised
//! once, where it is made, which lets handlers and directives be safe code.
//!
//! A handle comes from nginx as the argument of a callback, from a field of another handle, or from
//! memory that this module owns. Handles stay on nginx's thread, except that of a log.

use std::cell::{Cell, UnsafeCell};
use std::ffi::c_void;
use std::marker::PhantomData;
use std::mem::{self, MaybeUninit};

use ngx::ffi::{
    ngx_array_t, ngx_conf_file_t, ngx_conf_t, ngx_connection_t, ngx_cycle_t, ngx_event_t,
    ngx_http_complex_value_t, ngx_http_posted_request_t, ngx_http_request_t, ngx_http_upstream_t,
    ngx_int_t, ngx_log_t, ngx_pool_t, ngx_str_t, ngx_table_elt_t, ngx_variable_value_t,
};

/// A structure that is valid for `'h`, which is invariant. It has the ABI of a pointer.
#[repr(transparent)]
pub(super) struct Handle<'h, T>(*mut T, PhantomData<Cell<&'h ()>>);

impl<T> Clone for Handle<'_, T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Handle<'_, T> {}

impl<'h, T> Handle<'h, T> {
    /// `None` for a null pointer.
    ///
    /// # Safety
    /// Otherwise the structure, and what its [links](links) name, is valid for `'h`.
    #[inline(always)]
    pub(super) unsafe fn new(pointer: *mut T) -> Option<Self> {
        if pointer.is_null() {
            return None;
        }
        Some(Handle(pointer, PhantomData))
    }

    #[inline(always)]
    pub(super) fn as_ptr(self) -> *mut T {
        self.0
    }

    /// Borrows the structure. Callers read a field, and drop the reference before nginx runs again.
    #[inline(always)]
    pub(super) fn get(self) -> &'h T {
        // SAFETY: the type's invariant.
        unsafe { &*self.0 }
    }

    /// Changes the structure. `change` only sets fields, and calls neither nginx nor another
    /// handle.
    #[inline(always)]
    pub(super) fn edit<R>(self, change: impl FnOnce(&mut T) -> R) -> R {
        // SAFETY: the type's invariant. No other reference is in use meanwhile.
        change(unsafe { &mut *self.0 })
    }
}

/// Defines methods for the fields that point to structures which last as long as their owner. Those
/// in `always` are never null when a callback sees them.
///
/// For example, `memory = pool: ngx_pool_t` defines `memory()`, which returns a handle to the field
/// `pool`. The methods in `maybe` return `None` for a null pointer.
macro_rules! links {
    ($($owner:ty: always {$($name:ident = $field:ident: $target:ty),*}
        maybe {$($some:ident = $optional:ident: $other:ty),*})*) => {$(
        impl<'h> Handle<'h, $owner> {
            $(#[inline(always)]
            pub(super) fn $name(self) -> Handle<'h, $target> {
                Handle(self.get().$field, PhantomData)
            })*
            $(#[inline]
            pub(super) fn $some(self) -> Option<Handle<'h, $other>> {
                let pointer = self.get().$optional;
                (!pointer.is_null()).then_some(Handle(pointer, PhantomData))
            })*
        }
    )*};
}

links! {
    ngx_http_request_t:
        always {
            connection = connection: ngx_connection_t,
            memory = pool: ngx_pool_t,
            main_request = main: ngx_http_request_t
        }
        maybe {latest_upstream = upstream: ngx_http_upstream_t}
    ngx_connection_t: always {
        read = read: ngx_event_t,
        write = write: ngx_event_t,
        error_log = log: ngx_log_t
    } maybe {}
    ngx_conf_t: always {cycle = cycle: ngx_cycle_t, memory = pool: ngx_pool_t}
        maybe {args = args: ngx_array_t, file = conf_file: ngx_conf_file_t}
    ngx_cycle_t: always {memory = pool: ngx_pool_t, error_log = log: ngx_log_t}
        maybe {previous = old_cycle: ngx_cycle_t}
}

#[cfg(ngx_stream)]
links! {
    ngx::ffi::ngx_stream_session_t: always {connection = connection: ngx_connection_t} maybe {}
    ngx_connection_t: always {memory = pool: ngx_pool_t} maybe {}
}

/// A structure that nginx expects to start out as zeros.
///
/// # Safety
/// All zeros is a valid value.
pub(super) unsafe trait Zeroed: Sized {
    fn zeroed() -> Self {
        // SAFETY: the implementation's promise.
        unsafe { mem::zeroed() }
    }
}

// SAFETY: these C structures consist of numbers, pointers and optional function pointers.
unsafe impl Zeroed for ngx_event_t {}
// SAFETY: as above.
unsafe impl Zeroed for ngx_connection_t {}
// SAFETY: as above.
unsafe impl Zeroed for ngx_conf_t {}
// SAFETY: as above.
unsafe impl Zeroed for ngx_log_t {}
// SAFETY: as above.
unsafe impl Zeroed for ngx_table_elt_t {}
// SAFETY: as above.
unsafe impl Zeroed for ngx_http_posted_request_t {}
// SAFETY: as above.
unsafe impl Zeroed for ngx_http_complex_value_t {}
// SAFETY: as above.
unsafe impl Zeroed for ngx_variable_value_t {}

/// A structure that this module makes for nginx. It starts as zeros, so its owner must set any
/// pointer field before following it through a handle.
pub(super) struct Owned<T>(UnsafeCell<T>);

impl<T: Zeroed> Owned<T> {
    pub(super) fn new() -> Self {
        Owned(T::zeroed().into())
    }

    pub(super) fn handle(&self) -> Handle<'_, T> {
        Handle(self.0.get(), PhantomData)
    }

    /// Makes a zeroed structure that lasts as long as the process.
    pub(super) fn leak() -> Handle<'static, T>
    where
        T: 'static,
    {
        Box::leak(Box::new(Self::new())).handle()
    }
}

/// A safe function that nginx can call.
///
/// # Safety
/// It has the ABI of `Raw`, and the arguments that nginx passes are valid for it.
pub(super) unsafe trait Callback {
    /// The type that nginx declares.
    type Raw;
}

/// A callback with one argument.
pub(super) type Hook<T, R> = extern "C" fn(Handle<'_, T>) -> R;
/// A callback whose second argument is the module's part of a configuration.
pub(super) type ConfHook<T, R> = extern "C" fn(Handle<'_, T>, *mut c_void) -> R;
/// A callback with two further arguments.
pub(super) type Hook3<T, A, B, R> = extern "C" fn(Handle<'_, T>, A, B) -> R;

// SAFETY: nginx passes each callback a valid structure of the type that it declares.
unsafe impl<T, R> Callback for Hook<T, R> {
    type Raw = unsafe extern "C" fn(*mut T) -> R;
}

// SAFETY: as above. The other arguments keep their types.
unsafe impl<T, R> Callback for ConfHook<T, R> {
    type Raw = unsafe extern "C" fn(*mut T, *mut c_void) -> R;
}

// SAFETY: as above.
unsafe impl<T, A, B, R> Callback for Hook3<T, A, B, R> {
    type Raw = unsafe extern "C" fn(*mut T, A, B) -> R;
}

/// The `get_handler` of a variable of `http` or `stream`, with the variable's name as its last
/// argument.
#[repr(transparent)]
pub(super) struct Getter<T>(
    pub(super)  extern "C" fn(
        Handle<'_, T>,
        &mut MaybeUninit<ngx_variable_value_t>,
        &ngx_str_t,
    ) -> ngx_int_t,
);

// SAFETY: nginx passes a valid request or session, room for one value, and the variable's `data`.
// `vars::add` and `stream::add_variables`, which install the getters, point `data` to the name.
unsafe impl<T> Callback for Getter<T> {
    type Raw = unsafe extern "C" fn(*mut T, *mut ngx_variable_value_t, usize) -> ngx_int_t;
}

/// A callback with the type that nginx declares.
pub(super) const fn raw<C: Callback>(callback: C) -> Option<C::Raw> {
    // A `const fn` cannot drop a generic value.
    let callback = mem::ManuallyDrop::new(callback);
    // SAFETY: the promise of `Callback`. `ManuallyDrop` is transparent.
    Some(unsafe { mem::transmute_copy(&callback) })
}

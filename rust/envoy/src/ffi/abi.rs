//! Declares the C types of Envoy's dynamic module ABI, and the callbacks that Envoy offers.
//!
//! The callbacks are looked up with `dlsym` instead of being linked. An Envoy that lacks a required
//! callback thus gets an explanation instead of the dynamic linker's error, and one build can use
//! optional callbacks where they exist.

use std::ffi::{CStr, c_void};
use std::sync::OnceLock;

/// The first release that has every required callback below.
pub(super) const ENVOY_MIN: &str = "1.39";

/// The revision of the ABI that the module reports to Envoy, which is chosen to match Envoy's own.
/// Only the later revision has `log_v2`. The declarations here hold for both.
pub(super) fn version() -> &'static CStr {
    match envoy().log_v2 {
        Some(_) => c"v0.2.0",
        None => c"v0.1.0",
    }
}

/// A pointer to one of Envoy's objects.
pub(super) type Object = *mut c_void;

/// A borrowed byte string, as the ABI passes it. The type does not track its lifetime.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Buffer {
    start: *const u8,
    length: usize,
}

impl Buffer {
    pub(super) fn of(bytes: &(impl AsRef<[u8]> + ?Sized)) -> Self {
        let bytes = bytes.as_ref();
        Buffer {
            start: bytes.as_ptr(),
            length: bytes.len(),
        }
    }

    pub(super) fn len(self) -> usize {
        self.length
    }

    /// # Safety
    /// The bytes stay valid and unchanged for `'b`.
    pub(super) unsafe fn bytes<'b>(self) -> &'b [u8] {
        if self.start.is_null() {
            return &[];
        }
        // SAFETY: as the caller guarantees.
        unsafe { std::slice::from_raw_parts(self.start, self.length) }
    }
}

/// Looks one callback up by its name without the common prefix. A missing symbol is a null pointer,
/// which becomes `None`.
macro_rules! find {
    ($name:ident($($argument:ty),*) $(-> $result:ty)?) => {{
        let name = concat!("envoy_dynamic_module_callback_", stringify!($name), "\0");
        type Found = Option<unsafe extern "C" fn($($argument),*) $(-> $result)?>;
        // SAFETY: the name ends in a NUL, and Envoy never changes a released signature.
        unsafe {
            let address = libc::dlsym(libc::RTLD_DEFAULT, name.as_ptr().cast());
            std::mem::transmute::<Object, Found>(address)
        }
    }};
}

/// Defines the struct `Callbacks` with a function pointer for each signature, and `resolve`, which
/// fills it in. The pointers of the `optional` block are `Option`s.
macro_rules! callbacks {
    (optional {$($maybe:ident($($its:ty),*) $(-> $gives:ty)?;)*}
     $($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        pub(super) struct Callbacks {
            $(pub(super) $maybe: Option<unsafe extern "C" fn($($its),*) $(-> $gives)?>,)*
            $(pub(super) $name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
        }

        /// Looks the callbacks up, or returns the name of a required one that is missing.
        pub(super) fn resolve() -> Result<(), &'static str> {
            let all = Callbacks {
                $($maybe: find!($maybe($($its),*) $(-> $gives)?),)*
                $($name: find!($name($($argument),*) $(-> $result)?).ok_or(stringify!($name))?,)*
            };
            CALLBACKS.get_or_init(|| all);
            Ok(())
        }
    };
}

callbacks! {
    optional {
        http_get_buffer_limit(Object) -> u64;
        http_set_buffer_limit(Object, u64);
        http_add_header(Object, u32, Buffer, Buffer) -> bool;
        // Envoy 1.40 has deprecated `log`, and added the three callbacks that follow it.
        log(u32, Buffer);
        log_v2(u32, Buffer, Buffer, u32);
        http_get_downstream_direct_remote_address(Object, *mut Buffer) -> bool;
        http_get_typed_metadata(Object, u32, Buffer, *mut Buffer, *mut Buffer) -> bool;
    }
    is_validation_mode() -> bool;
    get_most_specific_route_config(Object) -> Object;
    http_get_header(Object, u32, Buffer, *mut Buffer, usize, *mut usize) -> bool;
    http_get_headers_size(Object, u32) -> usize;
    http_get_headers(Object, u32, *mut [Buffer; 2]) -> bool;
    http_set_header(Object, u32, Buffer, Buffer) -> bool;
    http_send_response(Object, u32, *const [Buffer; 2], usize, Buffer, Buffer);
    http_get_metadata_string(Object, u32, Buffer, Buffer, *mut Buffer) -> bool;
    http_get_metadata_number(Object, u32, Buffer, Buffer, *mut f64) -> bool;
    http_get_metadata_bool(Object, u32, Buffer, Buffer, *mut bool) -> bool;
    http_set_dynamic_metadata_string(Object, Buffer, Buffer, Buffer);
    http_get_filter_state_typed(Object, Buffer, *mut Buffer) -> bool;
    http_filter_get_attribute_string(Object, u32, *mut Buffer) -> bool;
    http_filter_get_attribute_int(Object, u32, *mut u64) -> bool;
    http_filter_continue_decoding(Object);
    http_filter_scheduler_new(Object) -> Object;
    http_filter_scheduler_commit(Object, u64);
    http_filter_scheduler_delete(Object);
    http_filter_config_scheduler_new(Object) -> Object;
    http_filter_config_scheduler_commit(Object, u64);
    http_filter_config_scheduler_delete(Object);
    http_filter_config_define_counter(Object, Buffer, *const Buffer, usize, *mut usize) -> u32;
    http_filter_config_define_gauge(Object, Buffer, *const Buffer, usize, *mut usize) -> u32;
    http_filter_config_increment_counter(Object, usize, *const Buffer, usize, u64) -> u32;
    http_filter_config_set_gauge(Object, usize, *const Buffer, usize, u64) -> u32;
}

static CALLBACKS: OnceLock<Callbacks> = OnceLock::new();

/// The callbacks. This cannot panic, because Envoy calls no other hook unless the first one has
/// found them.
pub(super) fn envoy() -> &'static Callbacks {
    CALLBACKS.get().expect("the module is initialized")
}

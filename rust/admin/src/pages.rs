//! The GET routes about keys: their lists, their history, and the explanation of a request.
//!
//! The usage exports and the console are larger, and have their own modules.

pub(crate) mod explain;
pub(crate) mod history;
pub(crate) mod keys;

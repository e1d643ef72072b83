//! The GET routes about keys: their lists, their history, and the explanation of a request.

pub(crate) mod explain;
pub(crate) mod history;
pub(crate) mod keys;

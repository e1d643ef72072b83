//! What only nginx has, as in the manual's section Reference by adapter.

mod after_access;
mod config;
mod lint;
mod lua;
mod outcomes;
mod protocol;
mod redirects;
mod refusals;
mod rejections;
pub(crate) mod stream;
mod subrequests;

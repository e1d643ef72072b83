//! What a new user does first, as the section Start of the manual shows it.

mod defaults;
pub(crate) mod guide;
mod kubernetes;
mod limits;
mod policy;

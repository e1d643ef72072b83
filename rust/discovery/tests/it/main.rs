//! The sources of peers, through the crate's public API.

mod dns;
mod host_names;
mod out_of_tree;

//! Replacing envoyproxy/ratelimit, as in the manual's section Migrate.

mod image_swap;
mod metric_values;
pub(crate) mod ratelimit_environment;
mod ratelimit_files;

//! Replacing `limit_req` and `limit_conn`, as in the manual's section Migrate.

mod differential;
mod limit_conn;
mod limit_req;
mod migration;

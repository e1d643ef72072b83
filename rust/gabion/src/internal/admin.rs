//! The parts of the admin API that only Gabion's own adapters call.

use super::survey::{Question, Survey};
use crate::admin::{self, Admin, Request, Response};

/// What the peers must be asked before a request is answered, if anything.
pub fn question(admin: &impl Admin, request: &Request) -> Option<Question> {
    admin::question(admin, request)
}

/// Whether answering a request can mean a wait for the peers, or a scan of the table.
pub fn is_slow(request: &Request) -> bool {
    admin::is_slow(request)
}

/// As [`admin::read`], with the peers' answers to the [`question`].
pub fn read(admin: &impl Admin, request: &Request, survey: &Survey) -> Response {
    admin::read_surveyed(admin, request, survey)
}

/// The headers of a response, besides its content type.
pub fn headers(request: &Request, response: &Response) -> Vec<(&'static str, &'static str)> {
    admin::headers(request, response)
}

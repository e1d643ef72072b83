//! The metric families that only gabiond has. Each scrape reads them from the running member or
//! from the system.

mod ports;
mod process;

use std::fmt;

use gabion_admin::metrics::Page;
use gabion_pipeline::stats::Cause;

use crate::member::Member;
use crate::net::Failure;

/// Appends the families to a page.
pub(crate) fn write(member: &Member, page: &mut Page<'_, '_>) -> fmt::Result {
    ports::write(member.ports(), page)?;
    process::write(page, member.started_at())?;
    let tally = member.limiter().tally();
    // gRPC statuses are not counted as such, but follow from other counts. A call whose decision
    // panicked is answered OK.
    let refused = tally.of_cause(Cause::NoDomain) + tally.of_cause(Cause::NoDescriptors);
    let served = tally.allowed.get() + tally.denied.get() + tally.of_cause(Cause::Internal);
    let malformed = ports::failures(member.ports(), Failure::Malformed);
    let unsupported = ports::failures(member.ports(), Failure::Unsupported);
    let too_large = ports::failures(member.ports(), Failure::TooLarge);
    page.counters(
        "gabion_grpc_requests",
        "Rate-limit calls by gRPC status",
        [
            ([("code", "OK")], served),
            ([("code", "INVALID_ARGUMENT")], refused),
            ([("code", "INTERNAL")], malformed),
            ([("code", "UNIMPLEMENTED")], unsupported),
            ([("code", "OUT_OF_RANGE")], too_large),
        ],
    )?;
    page.counter(
        "gabion_descriptors",
        "Descriptors (lists of attributes) received in calls",
        tally.descriptors.get(),
    )?;
    page.counter(
        "gabion_unmatched_descriptors",
        "Descriptors that matched no rule",
        tally.unmatched.get(),
    )?;
    let denials = member.limiter().denial_queue();
    page.counters(
        "gabion_denials",
        "Denials, including dry runs, that were logged (written) or not (thinned)",
        [
            ([("log", "written")], denials.logged()),
            ([("log", "thinned")], denials.dropped()),
        ],
    )
}

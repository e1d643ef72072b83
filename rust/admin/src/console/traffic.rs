//! The `ui/traffic` route: the chart of the whole cluster, with the sums of each rule and member.
//!
//! Each member records only its own requests, so the peers' replies to a survey are added step by
//! step. Peers that did not reply are listed with the reason, so that the page can say that the
//! chart is incomplete.

use std::collections::{BTreeMap, BTreeSet};

use gabion_driver::Gap;
use gabion_observe::timeline::{MEMBER, Range, Totals, add, id_of, now_s};
use serde_json::{Value, json};

use crate::keys::select;
use crate::peers::Replies;
use crate::peers::traffic::{Marks, Span, Traffic};
use crate::service::query::Query;
use crate::service::{Admin, Request, Response};
use crate::survey::Survey;

/// The range, last step and rule that a request asks for, if it is answered now.
pub(crate) fn span(admin: &dyn Admin, request: &Request) -> Result<Span, Response> {
    let usage = "only range=5m|1h|1d, rule= and domain=";
    let query = Query::parse(request, &["range", "rule", "domain"], usage)?;
    let range: Range = serde_json::from_value(query.one("range")?.unwrap_or("5m").into())
        .map_err(|_| query.error("that range is not known"))?;
    // This fails with a 404 if no rule has that name and domain.
    let first = select(admin, &query, false)?.find_map(|limit| limit.rule);
    let id = match (query.one("rule")?, first) {
        (Some(_), Some(rule)) => id_of(&rule.domain, &rule.name),
        // Without a rule, the chart shows all requests.
        _ => MEMBER,
    };
    let end_s = now_s() / range.step_s() * range.step_s();
    Ok(Span { range, end_s, id })
}

/// Why a peer's part is missing. A peer whose release has surveys, but does not know this question,
/// sends an empty reply.
fn reason(survey: &Survey, peer: &std::net::SocketAddr, gap: Gap) -> &'static str {
    let mut replies = survey.replies.iter();
    let is_empty = replies.any(|(from, reply)| from == peer && reply.as_deref() == Ok(&[]));
    match gap {
        Gap::OtherSecret => "other_secret",
        Gap::EarlierRelease => "earlier_release",
        _ if is_empty => "earlier_release",
        _ => "no_answer",
    }
}

/// One member's line in the page. `address` is `None` for this member.
fn member(address: Option<String>, part: &Traffic) -> Value {
    json!({
        "address": address,
        "program": part.program,
        "version": part.version,
        "estimated_until_unix_s": part.estimated_until_s,
        "started_unix_s": part.started_s,
        "totals": part.sum(),
        "is_cut": part.is_cut,
        "lacks_room": part.lacks_room,
    })
}

pub(crate) fn page(
    admin: &dyn Admin,
    request: &Request,
    survey: &Survey,
) -> Result<Response, Response> {
    let mut span = span(admin, request)?;
    let replies = Replies::<Traffic>::of(admin, survey);
    // A step may have ended since the peers were asked. Using their last step keeps all parts
    // aligned.
    if let Some((_, part)) = replies.all.first() {
        span.end_s = part.end_s;
    }
    let own = Traffic::of(admin, &span, &BTreeSet::new());
    let of_peers = replies.all.iter();
    let of_peers = of_peers.map(|(peer, part)| (Some(peer.to_string()), part));
    let mut steps = vec![Totals::default(); span.range.steps()];
    let mut marks = BTreeMap::<usize, Marks>::new();
    let mut sums = BTreeMap::<u64, Totals>::new();
    let mut members = Vec::new();
    for (address, part) in std::iter::once((None, &own)).chain(of_peers) {
        part.add_to(&mut steps);
        for (step, more) in &part.marks {
            for (sum, more) in marks.entry(*step).or_default().iter_mut().zip(more) {
                *sum = sum.saturating_add(*more);
            }
        }
        for (id, totals) in &part.rules {
            add(sums.entry(*id).or_default(), *totals);
        }
        members.push(member(address, part));
    }
    for (peer, gap) in &replies.gaps {
        members.push(json!({"address": peer.to_string(), "missing": reason(survey, peer, *gap)}));
    }
    // Sums come with a hash of the rule's name, so rules that only peers have are left out.
    let rules = admin.rules().rules().iter().filter_map(|rule| {
        let totals = sums.get(&id_of(&rule.domain, &rule.name))?;
        Some(json!([rule.domain, rule.name, totals]))
    });
    let gossip = admin.summary().gossip;
    let round_trips = gossip.peers.iter().map(|peer| (&peer.address, peer.rtt_ns));
    let departed = gossip.exports.and_then(|exports| exports.last_departure);
    let page = json!({
        "departed": departed.map(|last| json!({"address": last.address, "unix_s": last.unix_s})),
        "round_trips_ns": BTreeMap::from_iter(round_trips),
        "start_unix_s": span.range.start_s(span.end_s),
        "now_unix_s": now_s(),
        "step_s": span.range.step_s(),
        "steps": steps,
        "marks": marks,
        "rules": rules.collect::<Value>(),
        "members": members,
    });
    Ok(Response::json(200, &page))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_does_not_know_the_inquiry_is_of_an_earlier_release() {
        let [empty, silent] = ["127.0.0.1:1", "127.0.0.1:2"].map(|peer| peer.parse().unwrap());
        let survey = Survey {
            replies: vec![(empty, Ok(Vec::new())), (silent, Err(Gap::NoAnswer))],
            ..Survey::default()
        };
        assert_eq!(reason(&survey, &empty, Gap::NoAnswer), "earlier_release");
        assert_eq!(reason(&survey, &silent, Gap::NoAnswer), "no_answer");
    }
}

//! What a request comes to under a rule's `estimate` and `cost`. spec: prc-1 to prc-3

use crate::drawn::policy::{Price, Rule};
use crate::drawn::scenario::{Member, Request};

/// `least` holds if an attribute is missing.
fn sum(price: &Price, request: &Request, used: Option<u64>, least: u64) -> u64 {
    let terms = match price {
        Price::Fixed(hits) => return *hits,
        Price::Sum(terms) => terms,
    };
    let mut halves = 0;
    let mut floor = 0;
    for (attribute, weight) in terms {
        let units = match (&**attribute, request.client.user.as_deref()) {
            ("used", _) => used,
            (_, Some("bob")) => Some(1),
            _ => Some(2),
        };
        // What a lookup lacks, such as POST, gets its highest weight: 1.5.
        let halves_each = match &**weight {
            "1" => 2,
            "weight" if request.client.is_post => 3,
            "by_path" if request.client.folder != "/api/p1" => 3,
            _ => 1,
        };
        match units {
            Some(units) => halves += units * halves_each,
            None => floor = least,
        }
    }
    u64::div_ceil(halves, 2).max(floor)
}

/// The request's estimate under a rule that reserves, and otherwise its cost.
pub(super) fn hits(rule: &Rule, request: &Request) -> u64 {
    hits_of_item(rule, request) * request.items()
}

fn hits_of_item(rule: &Rule, request: &Request) -> u64 {
    let price = if rule.reserve {
        &rule.estimate
    } else {
        &rule.cost
    };
    match price {
        // nginx has hits only for single rules, and those would replace the price.
        Some(price) if request.at == Member::Nginx => sum(price, request, None, 1),
        Some(price) => sum(price, request, None, request.hits),
        None => request.hits,
    }
}

/// What a reservation is charged if the backend reports `used`.
pub(super) fn settled(rule: &Rule, request: &Request, used: Option<u64>) -> u64 {
    let estimate = hits_of_item(rule, request);
    let each = (0..request.items()).map(|item| used.map(|used| used + item));
    each.map(|used| match &rule.cost {
        Some(price) => sum(price, request, used, estimate),
        None => used.unwrap_or(estimate),
    })
    .sum()
}

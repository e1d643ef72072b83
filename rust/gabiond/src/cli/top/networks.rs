//! The part of `gabiond top` that lists the busiest networks, each with its ban or the command that
//! bans it.
//!
//! The requests of each network are estimated from samples. A member may contribute no samples, as
//! when it does not answer, so such members are named below the table.

use std::fmt::Write as _;

use gabion_admin::reply::{ListedClient, NetworkList};
use gabion_rule::network::Network;

use crate::cli::columns::{duration, table};

const SHOWN: usize = 5;

/// Of the bans that cover all of `network`, the one with the most time left.
fn ban_of<'b>(network: &str, banned: &'b [ListedClient]) -> Option<&'b ListedClient> {
    let network = network.parse::<Network>().ok()?;
    let covering = banned.iter().filter(|ban| {
        let wider = ban.client.parse::<Network>();
        // Of two networks that overlap, the one with the shorter prefix contains the other.
        wider.is_ok_and(|wider| wider.overlaps(network) && wider.length() <= network.length())
    });
    covering.max_by_key(|ban| ban.left_s)
}

/// Renders the table, and names the members whose samples are missing from it.
pub(super) fn part(list: &NetworkList, banned: &[ListedClient]) -> String {
    let mut rows = Vec::new();
    for busy in list.busiest.iter().take(SHOWN) {
        // The count is an estimate that can be too high by its error, so the lower bound is shown.
        let least = busy.requests.saturating_sub(busy.requests_error);
        rows.push([
            busy.network.clone(),
            least.to_string(),
            format!("{}%", least.saturating_mul(100) / list.requests.max(1)),
            match ban_of(&busy.network, banned) {
                Some(ban) => format!("banned as {} for {}", ban.client, duration(ban.left_s)),
                None => format!("gabiond ban {} --for 1h", busy.network),
            },
        ]);
    }
    if rows.is_empty() {
        return String::new();
    }
    let header = ["NETWORK", "RECENT REQUESTS", "SHARE", "TO BAN IT"];
    let mut part = format!(
        "\nBUSIEST NETWORKS in the cluster\n{}",
        table(header, &rows)
    );
    let members = &list.members;
    let mut missing = [
        &members.no_answer[..],
        &members.earlier_release,
        &members.no_samples,
        &members.other_secret,
    ]
    .concat();
    if !list.samples_here {
        missing.insert(0, "this member".to_owned());
    }
    missing.truncate(super::ROWS_MAX);
    if !missing.is_empty() {
        let _ = writeln!(part, "without the networks at {}", missing.join(", "));
    }
    part
}

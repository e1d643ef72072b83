//! The busiest networks, each with the command that bans it.

use std::fmt::Write as _;

use gabion::internal::admin::reply::NetworkList;

use crate::cli::columns::table;

const SHOWN: usize = 5;

pub(super) fn part(list: &NetworkList) -> String {
    let mut rows = Vec::new();
    for busy in list.busiest.iter().take(SHOWN) {
        let least = busy.requests.saturating_sub(busy.requests_error);
        rows.push([
            busy.network.clone(),
            least.to_string(),
            format!("{}%", least.saturating_mul(100) / list.requests.max(1)),
            format!("gabiond ban {} --for 1h", busy.network),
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

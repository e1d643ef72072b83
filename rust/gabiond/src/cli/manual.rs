//! `gabiond ban` and `gabiond exempt`: manual bans and exemptions, and their listings.
//!
//! The subject is either an address or a network under all rules, or one key of one rule. This
//! module builds the admin API's query, asks for a confirmation if the member wants one, and
//! formats the reply. The member that is called spreads the command to the cluster.

use std::fmt::Write as _;

use gabion_admin::api::CONFIRM_HINT;
use gabion_admin::api::routes::Route;
use gabion_admin::reply::{KeyList, ListedClient, ListedKey, ManualChange};
use gabion_rule::network::Network;

use super::Member;
use super::client::Query;
use super::columns::{duration, or_dash, table, table_of_used_columns, timestamp};
use super::confirm::is_confirmed;
use super::denied::all_keys;

#[derive(Debug, clap::Args)]
pub(super) struct Manual {
    /// An address, a network, or the name of a rule. If the rule sets `limiter`, give that name.
    #[arg(value_name = "CLIENT_OR_RULE", required_unless_present = "list")]
    rule: Option<String>,
    /// After a rule: the key's value, such as alice, or the key as `denied` shows it.
    #[arg(conflicts_with = "entries")]
    key: Option<String>,
    /// The duration, such as 15m or 1h, up to 30d.
    #[arg(long = "for", value_name = "TIME", required_unless_present_any = ["lift", "list"])]
    term: Option<String>,
    /// End the ban or exemption now.
    #[arg(long, conflicts_with = "term")]
    lift: bool,
    /// A note of up to 100 bytes, which is listed and logged.
    #[arg(long, value_name = "TEXT", conflicts_with = "list")]
    reason: Option<String>,
    /// Confirm a very wide network, or the ban of your own address or a trusted proxy. Without this
    /// option the command asks, or fails if it has no terminal.
    #[arg(long, conflicts_with = "list")]
    yes: bool,
    /// List what is in force.
    #[arg(long, conflicts_with_all = ["key", "entries", "term", "lift"])]
    list: bool,
    /// With --list: print JSON. Use this in scripts, because the table can change.
    #[arg(long, requires = "list")]
    #[arg(conflicts_with_all = ["key", "entries", "term", "lift", "reason", "yes"])]
    json: bool,
    /// The rule's domain, if several domains have a rule of this name.
    #[arg(long)]
    domain: Option<String>,
    /// One attribute of a key that has several. Repeat the option for each.
    #[arg(long = "entry", value_name = "KEY=VALUE")]
    entries: Vec<String>,
    #[command(flatten)]
    member: Member,
}

/// The routes and words of one of the two commands.
pub(super) struct Kind {
    command: &'static str,
    /// Takes the command.
    route: Route,
    /// Lists the active bans or exemptions.
    listing: Route,
    seconds_left: fn(&ListedKey) -> Option<u64>,
    /// The adjective for messages.
    state: &'static str,
}

pub(super) const BAN: Kind = Kind {
    command: "ban",
    route: Route::Ban,
    listing: Route::Bans,
    seconds_left: |key| key.banned_s,
    state: "banned",
};

pub(super) const EXEMPT: Kind = Kind {
    command: "exempt",
    route: Route::Exempt,
    listing: Route::Exemptions,
    seconds_left: |key| key.exempt_s,
    state: "exempt",
};

impl Manual {
    /// The parameters that every command has. A term of 0 lifts a ban or an exemption.
    fn query(&self, kind: &Kind) -> Query {
        Query::new(kind.route)
            .with("for", [self.term.as_deref().unwrap_or("0")])
            .with("reason", &self.reason)
    }

    fn of_rule(&self, query: Query) -> Query {
        query.with("rule", &self.rule).with("domain", &self.domain)
    }

    fn client_query(&self, kind: &Kind, client: Network, is_confirmed: bool) -> Query {
        let query = self.query(kind).with("client", [client]);
        query.with("confirm", [is_confirmed])
    }

    /// Bans or exempts an address or a network, which the first argument names if no key follows
    /// it.
    ///
    /// The member refuses a risky command, such as a ban of a very wide network or of a proxy,
    /// until it is confirmed. The person at the terminal is then asked, and the command is sent
    /// again.
    fn command_for_client(&self, kind: &Kind, usage: &str) -> Result<ManualChange, String> {
        let client = self.rule.as_deref().unwrap_or_default().parse::<Network>();
        let client = client.map_err(|error| format!("{error}; a rule needs a key\n{usage}"))?;
        if self.domain.is_some() {
            return Err(format!("--domain needs a rule and a key\n{usage}"));
        }
        let error = match self
            .member
            .command(self.client_query(kind, client, self.yes), usage)
        {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
        // A refusal that a confirmation can overcome ends in this hint. The text after its HTTP
        // status says what the risk is.
        let Some(doubt) = error.strip_suffix(CONFIRM_HINT) else {
            return Err(error);
        };
        let doubt = doubt.split_once(": 409: ").map_or(doubt, |(_, text)| text);
        if !is_confirmed(&format!("{doubt}. Go ahead?")) {
            return Err(format!(
                "{doubt}, so nothing was changed; add --yes if that is meant"
            ));
        }
        self.member
            .command(self.client_query(kind, client, true), usage)
    }

    pub(super) fn run(self, kind: &Kind) -> Result<String, String> {
        if self.list {
            let query = self
                .of_rule(Query::new(kind.listing))
                // `top` is the most keys of each rule, and a listing shows all.
                .with("top", [u32::MAX]);
            let (page, json) = self.member.read_with_json(query)?;
            return Ok(if self.json {
                format!("{json:#}\n")
            } else {
                listing(&page, kind)
            });
        }
        let command = kind.command;
        let usage = format!(
            "usage: gabiond {command} RULE KEY --for TIME, or gabiond {command} NETWORK --for TIME"
        );
        let reply: ManualChange = if self.key.is_none() && self.entries.is_empty() {
            self.command_for_client(kind, &usage)?
        } else {
            let entries = self.entries.iter().chain(&self.key);
            let query = self.of_rule(self.query(kind)).with("entry", entries);
            self.member.command(query, &usage)?
        };
        let mut lines = String::new();
        for counter in &reply.counters {
            let note = if self.lift {
                ""
            } else if counter.dry_run {
                " (the rule is a dry run, so it only reports)"
            } else if !counter.was_counted {
                " (no recent hits; check the value if you expected some)"
            } else {
                ""
            };
            let _ = writeln!(
                lines,
                "{} of domain {}: {}{note}",
                counter.rule, counter.domain, counter.key
            );
        }
        if let Some(client) = &reply.client {
            let _ = writeln!(lines, "client {client}");
        }
        lines += &reply.message;
        // The text is printed either way, but lifting what was not active exits with 1.
        if reply.found {
            Ok(lines + "\n")
        } else {
            Err(lines)
        }
    }
}

fn listing(page: &KeyList, kind: &Kind) -> String {
    let clients = client_table(page.clients.as_deref().unwrap_or_default());
    let tables = Vec::from_iter(clients.into_iter().chain(key_table(page, kind)));
    if tables.is_empty() {
        return format!("no key is {} under this member's rules\n", kind.state);
    }
    tables.join("\n")
}

/// The table of banned or exempt networks; `None` if there are none.
pub(super) fn client_table(clients: &[ListedClient]) -> Option<String> {
    let rows = Vec::from_iter(clients.iter().map(|client| {
        [
            client.client.clone(),
            duration(client.left_s),
            or_dash(timestamp(client.since_unix_s)),
            client.reason.clone().unwrap_or_default(),
        ]
    }));
    (!rows.is_empty()).then(|| table(["CLIENT", "LEFT", "SINCE", "REASON"], &rows))
}

/// The table of banned or exempt keys, without empty columns; `None` if there are no keys.
fn key_table(page: &KeyList, kind: &Kind) -> Option<String> {
    let mut rows = Vec::new();
    for (rule, key) in all_keys(page) {
        // A ban comes from an operator's command, or from a rule that bans the keys that it denies.
        let by = if key.by_hand { "hand" } else { "rule" };
        rows.push([
            rule.domain.clone(),
            rule.rule.clone(),
            duration((kind.seconds_left)(key).unwrap_or(0)),
            key.since_unix_s.and_then(timestamp).unwrap_or_default(),
            by.to_owned(),
            key.key.clone(),
            key.reason.clone().unwrap_or_default(),
        ]);
    }
    let header = ["DOMAIN", "RULE", "LEFT", "SINCE", "BY", "KEY", "REASON"];
    (!rows.is_empty()).then(|| table_of_used_columns(header, &rows))
}

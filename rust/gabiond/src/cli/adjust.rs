//! `gabiond grant` and `gabiond correct`: change one key's limit or usage for one period.

use gabion_admin::api::routes::Route;
use gabion_admin::reply::AdjustmentChange;

use super::Member;
use super::client::Query;
use super::columns::or_dash;

#[derive(Debug, clap::Args)]
pub(super) struct Adjust {
    /// The name of the rule.
    rule: String,
    /// The key's value, such as acme, or the key as `denied` shows it.
    key: String,
    /// The number of hits.
    #[arg(allow_negative_numbers = true)]
    hits: i64,
    /// Names this change, such as by the number of a ticket. Repeating an id changes nothing.
    #[arg(long)]
    id: String,
    /// A note of up to 100 bytes, which is logged and exported.
    #[arg(long, value_name = "TEXT")]
    reason: String,
    /// The rule's domain, if several domains have a rule of this name.
    #[arg(long)]
    domain: Option<String>,
    #[command(flatten)]
    member: Member,
}

#[derive(Debug, clap::Args)]
pub(super) struct Correct {
    /// Correct the last complete period, instead of the running one.
    #[arg(long)]
    previous: bool,
    #[command(flatten)]
    adjust: Adjust,
}

impl Adjust {
    pub(super) fn grant(self) -> Result<String, String> {
        let usage = "usage: gabiond grant RULE KEY HITS --id ID --reason TEXT";
        self.send(Query::new(Route::Grant), usage)
    }

    fn send(self, query: Query, usage: &str) -> Result<String, String> {
        let query = query
            .with("rule", [&self.rule])
            .with("domain", &self.domain)
            .with("entry", [&self.key])
            .with("hits", [self.hits])
            .with("id", [&self.id])
            .with("reason", [&self.reason]);
        let reply: AdjustmentChange = self.member.command(query, usage)?;
        Ok(format!(
            "{} of domain {}: {} has used {} and was granted {} in {}/{}\n{}\n",
            reply.rule,
            reply.domain,
            reply.key,
            reply.used,
            reply.granted,
            or_dash(reply.period_start),
            or_dash(reply.period_end),
            reply.message
        ))
    }
}

impl Correct {
    pub(super) fn run(self) -> Result<String, String> {
        let usage = "usage: gabiond correct RULE KEY HITS --id ID --reason TEXT";
        let query = Query::new(Route::Correct).with("period", self.previous.then_some("previous"));
        self.adjust.send(query, usage)
    }
}

//! The JSON replies of the admin API, which the server writes and gabiond's command-line client
//! reads. The manual's admin API and status pages describe their fields.
//!
//! Both sides use these types, so they cannot disagree on a field's name. The client also reads
//! members of the last release, so a new field must be an `Option`. An `Option<Option<T>>` keeps a
//! field that is null apart from a field that is absent.
#![allow(missing_docs)]

use std::collections::BTreeMap;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

pub use crate::pages::history::{Past, PastGap, Spell};
pub use crate::peers::networks::{BusyNetwork, NetworkList};

/// Any reply whose status is not 200.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    pub error: String,
    /// A stable name of the error, for programs.
    pub code: Option<String>,
}

/// `/keys`, `/denied`, `/bans` and `/exemptions`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyList {
    /// How long a key stays listed after its last denial.
    pub denied_within_s: u64,
    pub rules: Vec<RuleKeys>,
    /// Only in `/bans` and `/exemptions` for all rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clients: Option<Vec<ListedClient>>,
    /// Only if the peers were asked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub members: Option<Coverage>,
    /// On average, one in this many decisions is sampled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sample_every: Option<u64>,
    /// The time in which sampled hits lose half of their weight.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub half_life_s: Option<u64>,
    /// `shown` if keys have their values, and `hashed` if they have hashes of them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub values: Option<String>,
}

/// The listed keys of one rule, with the totals before the list was cut.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RuleKeys {
    pub rule: String,
    pub domain: String,
    /// The keys of the rule whose text or id this member knows.
    pub keys_held: u64,
    pub keys_denied: u64,
    pub keys_banned: u64,
    pub keys: Vec<ListedKey>,
}

/// One key in a list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListedKey {
    pub key: String,
    pub hits: u64,
    /// The most by which `hits`, which is estimated from samples, may be too high.
    pub hits_error: u64,
    /// The key's recent denials at all members.
    pub over_limit: u64,
    /// The seconds since its last denial.
    pub last_denied_s: Option<u64>,
    /// The seconds that are left of its ban. `exempt_s` is the same for an exemption.
    pub banned_s: Option<u64>,
    pub exempt_s: Option<u64>,
    /// Whether an operator gave the ban or the exemption.
    pub by_hand: bool,
    /// When the operator gave it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_unix_s: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    pub dry_run: bool,
    /// The hits that count against its limit now, from the counter table.
    pub used: Option<u64>,
    pub limit: u64,
}

/// A banned or exempt address or network.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListedClient {
    pub client: String,
    pub left_s: u64,
    pub since_unix_s: u64,
    pub reason: Option<String>,
}

/// The ban or exemption that covers the client of an explained request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HeldClient {
    pub address: String,
    pub network: String,
    /// `banned` or `exempt`.
    pub state: String,
    pub left_s: u64,
    pub reason: Option<String>,
}

/// The number of members, and the addresses of the peers whose keys are missing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Coverage {
    pub count: u64,
    pub no_answer: Vec<String>,
    pub earlier_release: Vec<String>,
    pub no_samples: Vec<String>,
    /// The peers with another counter secret, which hash their keys differently.
    pub other_secret: Vec<String>,
}

/// `/usage`. Only the export of a lookup has `lookup`, `keys`, `digest` and `next_offset`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UsagePage {
    pub usage: Vec<KeyUsage>,
    /// Whether `missing` is empty.
    pub complete: bool,
    pub missing: Vec<UsageGap>,
    /// When counting began, if that was after a period's start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counted_since: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lookup: Option<String>,
    /// The number of keys on all pages together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    /// Equal for pages that may be joined into one export.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub digest: Option<Option<String>>,
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub next_offset: Option<Option<u64>>,
}

impl UsagePage {
    pub(super) fn new(missing: Vec<UsageGap>) -> UsagePage {
        UsagePage {
            usage: Vec::new(),
            complete: missing.is_empty(),
            missing,
            counted_since: None,
            lookup: None,
            keys: None,
            digest: None,
            next_offset: None,
        }
    }
}

/// Something that a page of usage may lack.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct UsageGap {
    pub reason: GapReason,
    /// The peer's gossip address, if it is about one.
    pub member: Option<String>,
    pub message: String,
    /// The start of the time whose hits may be missing, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The end of that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
}

/// Why a page of usage may be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GapReason {
    /// Counts are still on their way, or a list has not been polled since the period ended.
    CatchingUp,
    /// A peer does not answer.
    Unreachable,
    /// A peer hashes its keys under another counter secret.
    OtherSecret,
    /// A peer's release keeps back the last hits of a period.
    EarlierRelease,
    /// Counts were dropped for lack of memory.
    MemoryFull,
    /// The whole rule was reset during or after the period.
    Reset,
    /// Counts may have been lost in a restart, for lack of a good state file.
    NoState,
    /// A member ended without saving its latest hits or handing them over.
    Crash,
    /// Keys that have left the lookup, or their earlier counters, cannot all be found.
    FormerKeys,
    /// A peer has another version of the list.
    LookupDiffers,
    /// The list's source is failing, so new keys may be missing.
    LookupStale,
    /// A member served requests without the whole list.
    LookupMissing,
    /// Another rule counted in this rule's place for a part of the period.
    RuleChanged,
    /// Some usage belongs to no key that is known.
    UnlistedKeys,
    /// A reason that only a later release knows.
    #[serde(other)]
    Other,
}

/// One row of `/usage`: a key under one rule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyUsage {
    pub key: String,
    /// The key of the counter, if several keys of the lookup can share it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counter: Option<String>,
    /// What the lookup gives for the key, such as its plan.
    pub value: Option<String>,
    pub domain: String,
    pub rule: String,
    /// `banned`, `exempt`, or `removed` for a key or value that has left the lookup.
    pub state: Option<String>,
    pub used: u64,
    /// `None` if the key is `unlimited`, or if its limit is not known.
    pub limit: Option<u64>,
    pub unlimited: bool,
    pub remaining: Option<u64>,
    /// The seconds until the window ends, or the bucket is full again.
    pub reset_s: Option<u64>,
    pub reset_unix_s: Option<u64>,
    pub period_start: Option<String>,
    pub period_end: Option<String>,
    /// The grants that `limit` includes, and the corrections that `used` includes, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub adjustments: Vec<ListedAdjustment>,
}

/// One grant or correction.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ListedAdjustment {
    /// `grant` or `correction`.
    pub kind: String,
    pub hits: i64,
    pub id: String,
    pub reason: String,
    pub unix_s: u64,
}

/// `/grant` and `/correct`. The figures are the totals of the period.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AdjustmentChange {
    pub domain: String,
    pub rule: String,
    pub key: String,
    /// Whether the id was known, so that nothing has changed.
    pub repeated: bool,
    pub used: u64,
    pub granted: u64,
    pub corrected: i64,
    pub period_start: Option<String>,
    pub period_end: Option<String>,
    pub reach: String,
    pub message: String,
}

/// `/reset` for a whole limiter.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LimiterReset {
    pub limiter: String,
    pub resets: Vec<DomainReset>,
    pub message: String,
}

/// A limiter's reset in one domain. `era` is its new reset generation: a number that is hashed into
/// its keys, so that raising it restarts all counters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DomainReset {
    pub domain: String,
    pub era: u64,
    /// `cluster` if the change is replicated, and `local` if it holds at this member only.
    pub reach: String,
}

/// `/reset` for one key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyReset {
    pub limiter: String,
    pub reach: String,
    pub counters: Vec<CounterReset>,
    /// Whether any rule had counted the key.
    pub found: bool,
    pub message: String,
}

/// A key's reset under one rule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CounterReset {
    pub domain: String,
    pub rule: String,
    /// `forgotten`, or a phrase that says why there was nothing to clear or why something remains.
    pub result: String,
    pub was_banned: bool,
}

/// `/ban` and `/exempt`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ManualChange {
    pub limiter: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The gossip addresses of the peers that ignore it.
    #[serde(default)]
    pub earlier_release: Vec<String>,
    /// The gossip addresses of the peers that are down, and have yet to learn of it.
    #[serde(default)]
    pub unreachable: Vec<String>,
    /// How long it lasts; 0 if the command lifts it.
    pub for_s: u64,
    pub reach: String,
    pub counters: Vec<ChangedCounter>,
    /// False only for the lifting of a ban or an exemption that this member does not know.
    pub found: bool,
    pub message: String,
}

/// A counter that a ban or an exemption applies to.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChangedCounter {
    pub domain: String,
    pub rule: String,
    pub key: String,
    pub was_counted: bool,
    pub dry_run: bool,
}

/// A POST to `/flags/NAME`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlagChange {
    pub name: String,
    /// The new value; `None` if the default was restored.
    pub set: Option<String>,
    pub reach: String,
    pub message: String,
}

/// `/explain`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Explained {
    pub domain: String,
    pub descriptors: Vec<ExplainedDescriptor>,
    pub answer: Answer,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub client: Option<HeldClient>,
}

/// The response that an explained request would get.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Answer {
    /// `OK` or `OVER_LIMIT`.
    pub code: String,
    /// Each is a name and a value.
    pub headers: Vec<Vec<String>>,
}

/// What each rule would do with one descriptor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ExplainedDescriptor {
    pub descriptor: String,
    pub rules: Vec<ExplainedRule>,
    /// How many more rules do not apply than are listed.
    pub rules_omitted: u64,
}

/// A rule that does not apply, with the reason.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SkippedRule {
    pub rule: String,
    pub why: String,
    /// True if the rule may apply, but the member lacks the text of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unknown: Option<bool>,
}

/// The verdict of a rule that applies. A limit override lacks the fields that can be omitted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AppliedRule {
    pub rule: String,
    /// A description of the rule.
    pub r#as: String,
    /// The counter's hash, in hexadecimal.
    pub key: String,
    /// The entries that make up the key.
    pub counts_by: String,
    pub hits: u64,
    pub limit: u64,
    pub used: u64,
    pub remaining: u64,
    pub reset_seconds: u64,
    pub verdict: String,
    /// The attribute that selects the key's tier; null if the rule has no tiers.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub tier_by: Option<Option<String>>,
    /// Whether the verdict comes from this member's share of the limit, and not from the whole.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_share: Option<bool>,
    /// Whether the rule records the hits of denied requests too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overdraft: Option<bool>,
    /// How far the cluster may exceed the limit: null, a [`Bound`], or a bound that follows from
    /// the configuration alone.
    #[serde(
        default,
        deserialize_with = "present",
        skip_serializing_if = "Option::is_none"
    )]
    pub over_admission: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exact: Option<Exactness>,
}

/// The state of a rule with `pace: exact`, and the owner of the explained key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Exactness {
    pub active: bool,
    pub reason: Option<String>,
    /// The number of members among which the rule's keys are divided.
    pub owners: u64,
    pub owner: Option<Owner>,
}

/// The member that decides a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Owner {
    pub node: String,
    /// `None` for this member.
    pub address: Option<String>,
}

/// How many hits the cluster may admit beyond a key's limit. `bound_hits` is made up of the hits
/// that peers hold back, those on their way, and those that unreachable peers may admit.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Bound {
    pub bound_hits: u64,
    pub held_back_hits: u64,
    pub under_way_hits: u64,
    pub unreachable_hits: u64,
    /// The age of the oldest hit that a reachable member may lack.
    pub staleness_ns: u64,
}

/// The reply of `/token`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenStatus {
    /// Whether the request has the member's admin token.
    pub accepted: bool,
    /// A hash of that token, if the member has generated it.
    pub generated_id: Option<String>,
}

/// The part of `/snapshot` that the commands read, besides its `rules`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Status {
    pub version: String,
    pub state: String,
    pub uptime_ms: u64,
    pub decisions: Decisions,
    /// The requests that could not be decided normally, by cause.
    pub fail_open: BTreeMap<String, u64>,
}

/// The totals of a member's decisions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Decisions {
    pub allowed: u64,
    pub denied: u64,
    pub descriptors: u64,
    pub unmatched_descriptors: u64,
}

/// The part of a rule in `/snapshot` and `/rules` that the commands read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RuleStatus {
    pub name: String,
    pub domain: String,
    /// A description of the rule.
    pub rule: String,
    pub mode: String,
    pub counts: Counts,
    pub over_admission: Option<Bound>,
}

/// The totals of one rule's decisions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Counts {
    pub allowed: u64,
    pub denied: u64,
    pub would_deny: u64,
    pub near_limit: u64,
    pub hits: u64,
    /// The requests that the rule skipped, by reason.
    pub left_out: BTreeMap<String, u64>,
}

/// The part of a peer in the snapshot's `gossip` that the commands read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Peer {
    pub address: String,
    pub up: bool,
    /// Whether the peer receives this member's datagrams.
    pub hears_us: bool,
    pub rtt_ns: Option<u64>,
    pub staleness_ns: Option<u64>,
}

/// What one rule would do with a descriptor. The field `applies` tells the variants apart.
#[derive(Clone, Debug, PartialEq)]
pub enum ExplainedRule {
    Applied(Box<AppliedRule>),
    Skipped(SkippedRule),
}

impl ExplainedRule {
    /// The rule's name.
    pub fn name(&self) -> &str {
        match self {
            Self::Applied(applied) => &applied.rule,
            Self::Skipped(skipped) => &skipped.rule,
        }
    }
}

impl Serialize for ExplainedRule {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let object = match self {
            Self::Applied(rule) => merged(rule, json!({ "applies": true })),
            Self::Skipped(rule) => merged(rule, json!({ "applies": false })),
        };
        object.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for ExplainedRule {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let object = Value::deserialize(deserializer)?;
        let rule = if field(&object, "applies").map_err(D::Error::custom)? {
            Box::deserialize(object).map(Self::Applied)
        } else {
            SkippedRule::deserialize(object).map(Self::Skipped)
        };
        rule.map_err(D::Error::custom)
    }
}

/// Keeps a field that is null apart from one that is absent.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    field: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

/// Reads one field of an object, and takes an absent one for null.
///
/// # Errors
/// It has another type.
pub fn field<T: DeserializeOwned>(object: &Value, name: &str) -> serde_json::Result<T> {
    T::deserialize(&object[name])
        .map_err(|error| serde_json::Error::custom(format!("{name}: {error}")))
}

/// The fields of `reply`, together with those of the object `others`.
pub(crate) fn merged(reply: impl Serialize, mut others: Value) -> Value {
    if let (Value::Object(all), Value::Object(own)) = (&mut others, json!(reply)) {
        all.extend(own);
    }
    others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_and_absent_stay_apart() {
        for text in [
            r#"{"complete":true,"missing":[],"usage":[]}"#,
            concat!(
                r#"{"complete":true,"digest":null,"keys":0,"lookup":"a","missing":[],"#,
                r#""next_offset":null,"usage":[]}"#
            ),
        ] {
            let page = serde_json::from_str::<UsagePage>(text).unwrap();
            assert_eq!(json!(page).to_string(), text);
        }
    }

    #[test]
    fn a_missing_field_is_named_and_an_unknown_one_ignored() {
        let mut reply = json!({"limiter": "a", "message": "b", "later": 1, "resets": [
            {"domain": "d", "reach": "local"},
        ]});
        let error = LimiterReset::deserialize(&reply).unwrap_err().to_string();
        assert_eq!(error, "missing field `era`");
        reply["resets"][0]["era"] = 2.into();
        assert_eq!(LimiterReset::deserialize(&reply).unwrap().resets[0].era, 2);
    }
}

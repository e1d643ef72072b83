//! Operations, their text form, and seeded plans.
//!
//! A plan is a list of steps separated by spaces. A step is one or more operations joined by `+`,
//! with no wait for replication between them. An operation is `VERB:ARGUMENT:...`.

use std::str::FromStr;

use crate::operations::cluster::MEMBERS;

/// SplitMix64.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    /// SplitMix64.
    pub(crate) fn word(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.word() >> 33).unwrap() % bound
    }

    fn pick<'a>(&mut self, words: &[&'a str]) -> &'a str {
        words[self.below(words.len())]
    }

    fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        items.sort_by_cached_key(|_| self.below(1 << 30));
        items
    }
}

/// How gabiond learns of a changed file. nginx always gets `nginx -s reload`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Sighup,
    Post,
    File,
}

#[derive(Clone, Debug)]
pub(crate) enum Operation {
    /// Nothing but the requests that surround every operation.
    Requests,
    /// From now on, some clients of Envoy send a very long `tracestate`.
    Tracestate,
    /// One hit for every tenant.
    Sweep,
    /// A pause in which buckets refill, then a burst at one nginx.
    Burst,
    AddRule(Route),
    AddDomain,
    /// `nginx -s reload` with the same rules.
    ReloadNginx,
    /// Gives a hit back to the busiest keys.
    Refund(Vec<String>),
    ResetKeys(Vec<String>),
    ResetLimiters(Vec<String>),
    Raise(Route, Vec<String>),
    Lower(Route, Vec<String>),
    Remove(Route, Vec<String>),
    Restore(Route, Vec<String>),
    /// Restarts a member with its state file.
    Restart(usize),
    /// Restarts a member without its state file.
    Replace(usize),
    Upgrade(usize),
    RollBack(usize),
    FullRestart,
}

impl FromStr for Operation {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let route = |word: &str| match word {
            "sighup" => Ok(Route::Sighup),
            "post" => Ok(Route::Post),
            "file" => Ok(Route::File),
            _ => Err(format!("{text}: the route must be sighup, post or file")),
        };
        let member = |word: &str| {
            let index = MEMBERS.iter().position(|name| *name == word);
            index.ok_or(format!("{text}: the member must be one of {MEMBERS:?}"))
        };
        let names = |words: &[&str]| words.iter().map(ToString::to_string).collect();
        Ok(match &text.split(':').collect::<Vec<_>>()[..] {
            ["requests"] => Self::Requests,
            ["tracestate"] => Self::Tracestate,
            ["sweep"] => Self::Sweep,
            ["burst"] => Self::Burst,
            ["add-rule", by] => Self::AddRule(route(by)?),
            ["add-domain"] => Self::AddDomain,
            ["reload-nginx"] => Self::ReloadNginx,
            ["refund", rules @ ..] => Self::Refund(names(rules)),
            ["reset-keys", rules @ ..] => Self::ResetKeys(names(rules)),
            ["reset-limiters", rules @ ..] => Self::ResetLimiters(names(rules)),
            ["raise", by, rules @ ..] => Self::Raise(route(by)?, names(rules)),
            ["lower", by, rules @ ..] => Self::Lower(route(by)?, names(rules)),
            ["remove", by, rules @ ..] => Self::Remove(route(by)?, names(rules)),
            ["restore", by, rules @ ..] => Self::Restore(route(by)?, names(rules)),
            ["restart", name] => Self::Restart(member(name)?),
            ["replace", name] => Self::Replace(member(name)?),
            ["upgrade", name] => Self::Upgrade(member(name)?),
            ["roll-back", name] => Self::RollBack(member(name)?),
            ["full-restart"] => Self::FullRestart,
            _ => return Err(format!("{text} is not an operation")),
        })
    }
}

pub(crate) struct Step {
    pub(crate) text: String,
    pub(crate) operations: Vec<Operation>,
}

pub(crate) struct Plan(pub(crate) Vec<Step>);

impl FromStr for Plan {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let step = |text: &str| {
            let operations = text.split('+').map(str::parse).collect::<Result<_, _>>();
            let text = text.to_owned();
            operations.map(|operations| Step { text, operations })
        };
        let steps = text.split_whitespace().map(step);
        steps.collect::<Result<_, _>>().map(Plan)
    }
}

const ROUTES: [&str; 3] = ["sighup", "post", "file"];
const RULES: [&str; 9] = [
    "yearly", "sliding", "slow", "quick", "zoned", "paced", "plans", "guarded", "small",
];
/// Refunds to rules that gabiond serves, and whose refill does not matter.
const REFUNDS: &str = "refund:yearly:sliding:slow:guarded";

/// Splits the rules in two at random.
fn halves(random: &mut Random) -> [String; 2] {
    let rules = random.shuffled(RULES.to_vec());
    let (first, second) = rules.split_at(3 + random.below(2));
    [first.join(":"), second.join(":")]
}

/// `verb` on each member, in a random order.
fn rolling(random: &mut Random, verb: &str, separator: &str) -> String {
    let members = random.shuffled(MEMBERS.to_vec());
    let each = members.iter().map(|name| format!("{verb}:{name}"));
    each.collect::<Vec<_>>().join(separator)
}

/// Sequences of steps that can follow each other in any order.
fn stories(random: &mut Random) -> Vec<String> {
    let [a, b, c] = [(); 3].map(|()| random.pick(&ROUTES));
    let ([keys, limiters], [raised, lowered]) = (halves(random), halves(random));
    let [brief, long] = halves(random);
    let restarts = vec![
        "full-restart".to_owned(),
        rolling(random, "restart", "+"),
        rolling(random, "replace", " "),
    ];
    let mut restarts = random.shuffled(restarts);
    let meanwhile = restarts.remove(0);
    let mut stories = vec![
        format!("{REFUNDS}+add-rule:sighup+reload-nginx"),
        "add-rule:file+add-domain".to_owned(),
        "burst".to_owned(),
        format!(
            "reset-keys:stream:{keys}+add-rule:{a} {}",
            ["add-rule:post"; 4].join("+")
        ),
        format!("reset-limiters:{limiters}+add-rule:{b}"),
        format!(
            "{REFUNDS}+raise:{a}:{raised}+lower:{b}:{lowered} \
             {REFUNDS}+lower:{c}:{raised}+raise:{c}:{lowered}"
        ),
        format!("remove:{b}:gateway-0:{brief} restore:{a}:gateway-0:{brief}"),
        format!("remove:{c}:gateway-1:{long} {meanwhile} restore:{b}:gateway-1:{long}"),
    ];
    stories.append(&mut restarts);
    random.shuffled(stories)
}

/// Every operation but upgrades.
pub(crate) fn everything(random: &mut Random) -> String {
    format!("tracestate+sweep {}", stories(random).join(" "))
}

/// A rolling upgrade after some traffic, and then a few other operations.
pub(crate) fn upgrade(random: &mut Random) -> String {
    let upgrades = rolling(random, "upgrade", " ");
    let afterwards = stories(random)[..3].join(" ");
    format!("requests+requests+sweep burst {upgrades} tracestate {afterwards}")
}

/// An upgrade of all members but the first `kept`, which is then rolled back. A complete upgrade
/// follows.
pub(crate) fn rollback(random: &mut Random, kept: usize) -> String {
    let members = &random.shuffled(MEMBERS.to_vec())[kept..];
    let each = |verb: &str| Vec::from_iter(members.iter().map(|at| format!("{verb}:{at}")));
    let (there, back) = (each("upgrade").join(" "), each("roll-back").join(" "));
    let again = rolling(random, "upgrade", "+");
    format!("requests+sweep {there} {back} {again}")
}

/// Each kind of operation once, since with 50,000 rules a debug build reloads for seconds.
pub(crate) fn at_scale(random: &mut Random) -> String {
    let routes = random.shuffled(ROUTES.to_vec());
    let [some, others] = halves(random);
    let [restarted, replaced] = match random.below(2) {
        0 => ["gabiond-1", "gabiond-2"],
        _ => ["gabiond-2", "gabiond-1"],
    };
    let stories = vec![
        format!(
            "reset-keys:{some}+reset-limiters:{others}+add-rule:{}",
            routes[0]
        ),
        format!(
            "lower:{}:yearly:quick raise:{}:yearly:quick",
            routes[1], routes[2]
        ),
        "remove:post:gateway-1:plans full-restart restore:post:gateway-1:plans".to_owned(),
        format!("restart:{restarted}+restart:nginx-1 replace:{replaced} replace:nginx-2"),
    ];
    format!("tracestate+sweep {}", random.shuffled(stories).join(" "))
}

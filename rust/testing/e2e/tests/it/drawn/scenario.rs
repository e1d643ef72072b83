//! Everything that a seed decides, in a form that can be printed, shortened and run again.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::policy::{Customer, Customers, Mode, Policy, Rule, Term, compact};

pub(super) const DAY_S: u64 = 86_400;
/// How long before midnight a late run starts: longer than a run, and within a queue's timeout.
pub(super) const LATE_S: u64 = 1_800;
/// In place of this status, the backend closes its connection without an answer.
pub(super) const UNANSWERED: u16 = 502;
/// Under [`Location::Accel`], the backend redirects to a limit that denies with this status.
pub(super) const DENIED_LATER: u16 = 429;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Scenario {
    pub(super) setup: Setup,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Setup {
    /// The members' Unix time at the start: [`LATE_S`] or at least two hours before midnight.
    pub(super) start: u64,
    pub(super) members: Vec<Member>,
    /// Whether members may roll back to the last release.
    pub(super) rolls_back: bool,
    pub(super) policy: Policy,
    pub(super) customers: Customers,
    pub(super) site: Site,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Member {
    Gabiond1,
    Gabiond2,
    Gabiond3,
    Nginx,
    /// Envoy with the module.
    Module,
    /// An axum service with the library's layer.
    Layer,
}

impl Member {
    pub(super) fn is_gabiond(self) -> bool {
        matches!(self, Self::Gabiond1 | Self::Gabiond2 | Self::Gabiond3)
    }
}

/// How a request reaches a gabiond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Port {
    /// Through Envoy's rate-limit filter.
    Grpc,
    Json,
    ForwardAuth,
}

/// nginx's server. A location whose list of rules is empty inherits the server's.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Site {
    /// The limiters that the server names in `gabion_limit`.
    pub(super) server: Vec<String>,
    /// Those of the locations that clients ask for.
    pub(super) first: Vec<String>,
    /// Those of the locations that internal redirects lead to.
    pub(super) target: Vec<String>,
    /// The number of a `gabion_limit_conn` for each user.
    pub(super) limit_conn: Option<u64>,
    /// Unused zones of `gabion_limit_conn`, as other sites of the instance would have.
    pub(super) other_zones: Option<usize>,
    /// How often the zone of the rules has been resized.
    pub(super) resizes: Option<u64>,
    pub(super) stock: BTreeSet<Stock>,
    /// Whether the admin API's location lacks `gabion off`.
    pub(super) admin_inherits: bool,
}

/// nginx's own features, none of which may change a count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stock {
    LimitReq,
    LimitConn,
    AuthRequest,
    Mirror,
    Realip,
    Gzip,
}

/// The last segment of a path, which selects nginx's location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Location {
    Plain,
    TryFiles,
    Named,
    Rewrite,
    ErrorPage,
    /// The backend answers with `X-Accel-Redirect`, to a second upstream that reports no cost.
    Accel,
}

/// Another way to write a path, shown for `/api/p1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Spelling {
    /// `/API/p1`
    Capitals,
    /// `/%61pi/p1`
    Encoded,
    /// `//api/p1`
    Slashes,
    /// `/login/../api/p1`, which some servers take for a path under `/login`.
    Detour,
}

/// Who sends a request, and for what.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Client {
    pub(super) user: Option<String>,
    pub(super) address: String,
    pub(super) is_post: bool,
    /// The path without its [`Location`].
    pub(super) folder: String,
    pub(super) spelling: Option<Spelling>,
}

impl Client {
    /// Its folder, as it writes that.
    pub(super) fn spelt_folder(&self) -> String {
        let folder = &self.folder;
        match self.spelling {
            None => folder.clone(),
            Some(Spelling::Capitals) => folder.replace("/api", "/API").replace("/login", "/Login"),
            Some(Spelling::Encoded) => format!("/%{:x}{}", folder.as_bytes()[1], &folder[2..]),
            Some(Spelling::Slashes) => format!("/{folder}"),
            Some(Spelling::Detour) if folder == "/login" => format!("/api/..{folder}"),
            Some(Spelling::Detour) => format!("/login/..{folder}"),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Request {
    pub(super) at: Member,
    pub(super) port: Option<Port>,
    pub(super) client: Client,
    pub(super) location: Location,
    /// Its cost, and its estimate under rules with `reserve`.
    pub(super) hits: u64,
    /// Whether gabiond or the module is asked about the domain `site`. nginx applies both.
    #[serde(default)]
    pub(super) is_for_site: bool,
    /// Whether a JSON call sends the user as a number.
    #[serde(default)]
    pub(super) has_numeric_user: bool,
    /// The descriptors of a JSON call that repeat its first. Each counts as a request.
    pub(super) repeats: Option<u64>,
    /// Whether a JSON call has the descriptor `gabion_will_report=status`.
    #[serde(default)]
    pub(super) promises_status: bool,
}

impl Request {
    /// One hit, without redirects.
    pub(super) fn plain(at: Member, client: Client) -> Self {
        Request {
            at,
            port: None,
            client,
            location: Location::Plain,
            hits: 1,
            is_for_site: false,
            has_numeric_user: false,
            repeats: None,
            promises_status: false,
        }
    }

    /// The number of its descriptors.
    pub(super) fn items(&self) -> u64 {
        1 + self.repeats.unwrap_or(0)
    }

    /// The hits of all its descriptors.
    pub(super) fn all_hits(&self) -> u64 {
        self.hits * self.items()
    }

    pub(super) fn path(&self) -> String {
        format!("{}/{}", self.client.spelt_folder(), word(&self.location))
    }
}

/// What a reload changes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Change {
    Nothing,
    Add(Box<Rule>),
    Remove(String),
    Limit {
        rule: String,
        number: u64,
    },
    Mode {
        rule: String,
        mode: Mode,
    },
    Rename(String),
    MoreZones,
    /// Replaces nginx's zone, and changes the rate of the token bucket that counts the load.
    ResizeZone,
    MistypeSource,
}

/// What an operator gives a key or a network by hand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Standing {
    Ban,
    Exempt,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case", deny_unknown_fields)]
pub(super) enum Step {
    Send {
        id: u64,
        request: Request,
    },
    /// The backend answers, or without a status the client hangs up. Each further descriptor of a
    /// JSON call costs one more than the one before.
    End {
        id: u64,
        status: Option<u16>,
        cost: Option<u64>,
        /// The gabiond that a JSON caller reports to, if not the one that admitted it.
        at: Option<Member>,
    },
    /// Resets the key of a client, or else the whole limiter.
    Reset {
        at: Member,
        rule: String,
        client: Option<Client>,
    },
    /// Without a term, lifts the ban or the exemption.
    Give {
        at: Member,
        standing: Standing,
        rule: String,
        client: Client,
        term: Option<Term>,
    },
    /// The same for the clients in a network.
    GiveNetwork {
        at: Member,
        standing: Standing,
        network: String,
        term: Option<Term>,
    },
    /// Without a value, restores the default.
    Flag {
        at: Member,
        value: Option<String>,
    },
    /// Changes a row of the list, or removes it.
    List {
        user: String,
        row: Option<Customer>,
    },
    /// Adds a bad row, which stays until the next [`Step::List`].
    BreakList,
    /// Exports what every customer has used.
    Export {
        at: Member,
        rule: String,
    },
    /// Gives every member the changed policy, or only the canary.
    Reload {
        change: Change,
        canary: Option<Member>,
    },
    /// One link fails, until [`Step::Heal`].
    Cut {
        between: [Member; 2],
    },
    Heal,
    /// A gabiond loses all its links for a while, and both sides use up one limit.
    Isolate {
        member: Member,
    },
    Restart {
        member: Member,
    },
    /// A restart without the state file and the copies of lookups.
    Replace {
        member: Member,
    },
    /// Kills a member, restarts another gabiond if one is named, and then starts the first.
    Crash {
        member: Member,
        then_restart: Option<Member>,
    },
    Rollback {
        member: Member,
    },
    Upgrade {
        member: Member,
    },
    /// All members stop, start just before the next midnight, and run through it.
    NextDay,
}

/// The serialised name of a variant.
pub(super) fn word(value: &impl Serialize) -> String {
    compact(value).as_str().unwrap().to_owned()
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", compact(self))
    }
}

/// JSON lines: the setup, each rule, and each step. Lines that start with `#` are comments.
impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut setup = self.setup.clone();
        let rules = std::mem::take(&mut setup.policy.rules);
        writeln!(f, "setup {}", compact(&setup))?;
        for rule in rules {
            writeln!(f, "rule {}", rule.json())?;
        }
        for step in &self.steps {
            writeln!(f, "step {step}")?;
        }
        Ok(())
    }
}

impl FromStr for Scenario {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut setup = Setup::default();
        let mut steps = Vec::new();
        for (number, line) in (1..).zip(text.lines()) {
            let read = match line.split_once(' ') {
                _ if line.is_empty() || line.starts_with('#') => Ok(()),
                Some(("setup", json)) => serde_json::from_str(json).map(|own| setup = own),
                Some(("rule", json)) => {
                    serde_json::from_str(json).map(|rule| setup.policy.rules.push(rule))
                }
                Some(("step", json)) => serde_json::from_str(json).map(|step| steps.push(step)),
                _ => return Err(format!("line {number}: expected setup, rule or step")),
            };
            read.map_err(|error| format!("line {number}: {error}"))?;
        }
        Ok(Scenario { setup, steps })
    }
}

//! The rules under test, each with the textbook limiter that it must match.

use std::ops::Range;

use gabion_oracle::{Policy, Rule as Ideal};

use crate::operations::start::month_end_s;

const HOUR_S: u32 = 3_600;
const DAY_S: u32 = 24 * HOUR_S;
const YEAR_S: u32 = 365 * DAY_S;
const UNITS: [(u32, &str); 5] = [
    (1, "s"),
    (HOUR_S, "h"),
    (DAY_S, "d"),
    (30 * DAY_S, "mo"),
    (YEAR_S, "y"),
];
const NS_PER_S: u64 = 1_000_000_000;

/// Tenants are spread over this many xDS domains.
const GATEWAYS: u64 = 4;
/// The indexes of the two rules that only count.
pub(crate) const MARKER: usize = 0;
pub(crate) const STREAM: usize = 1;

/// Where a rule is configured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    /// In the files of gabiond and nginx.
    Files,
    /// The same, and in nginx it is the only rule of its zone.
    OwnZone,
    /// A `gabion_limit_req_zone`.
    LimitReq,
    /// An xDS domain of its own, with a counter for each value.
    Xds,
    /// One tenant's rule in an xDS domain.
    Tenant,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Algorithm {
    Window {
        buckets: u32,
    },
    /// The first of these ends at `end_s`, and no run lasts beyond the second.
    CalendarMonth {
        end_s: u64,
    },
    Bucket {
        burst: u32,
    },
}

pub(crate) struct Rule {
    /// Also its limiter and its descriptor key. A tenant's rule is named after the tenant.
    pub(crate) name: String,
    pub(crate) domain: String,
    pub(crate) source: Source,
    pub(crate) algorithm: Algorithm,
    pub(crate) hits: u32,
    pub(crate) period_s: u32,
    pub(crate) present: bool,
    /// Whether a denial bans the key until it is reset.
    pub(crate) bans: bool,
    /// Whether it has no `pace`, so that its small limit is exact. The other rules are fast, since
    /// an owner's answer would hide what the asking member has lost.
    pub(crate) has_default_pace: bool,
    pub(crate) ideal: Ideal,
}

impl Rule {
    fn new(name: &str, source: Source, hits: u32, period_s: u32, algorithm: Algorithm) -> Rule {
        let domain = match source {
            Source::Files | Source::OwnZone => "edge",
            Source::LimitReq => "limit_req",
            Source::Xds | Source::Tenant => name,
        };
        Rule {
            name: name.to_owned(),
            domain: domain.to_owned(),
            source,
            algorithm,
            hits,
            period_s,
            present: true,
            bans: false,
            has_default_pace: false,
            ideal: Ideal::new(textbook(algorithm, hits, period_s)),
        }
    }

    pub(crate) fn yearly(name: &str, source: Source, hits: u32) -> Rule {
        Rule::new(name, source, hits, YEAR_S, Algorithm::Window { buckets: 1 })
    }

    /// Tells the textbook limiter that members adopted the current rate `during` a period.
    pub(crate) fn adopt_rate(&mut self, during: Range<u64>) {
        let policy = textbook(self.algorithm, self.hits, self.period_s);
        self.ideal.change(during, policy);
    }

    pub(crate) fn limit(&self) -> u32 {
        textbook(self.algorithm, self.hits, self.period_s).limit()
    }

    pub(crate) fn descriptor_key(&self) -> &str {
        match self.source {
            Source::LimitReq => "key",
            Source::Tenant => "tenant",
            _ => &self.name,
        }
    }

    /// Operations name a tenant's rule by its domain.
    pub(crate) fn group(&self) -> &str {
        match self.source {
            Source::Tenant => &self.domain,
            _ => &self.name,
        }
    }

    pub(crate) fn is_xds(&self) -> bool {
        matches!(self.source, Source::Xds | Source::Tenant)
    }

    pub(crate) fn is_bucket(&self) -> bool {
        matches!(self.algorithm, Algorithm::Bucket { .. })
    }

    /// Whether it is a bucket that gains whole tokens during a run.
    pub(crate) fn refills(&self) -> bool {
        self.is_bucket() && self.period_s < HOUR_S
    }

    /// The options, which gabiond and nginx name alike.
    pub(crate) fn options(&self) -> Vec<(&'static str, String)> {
        let (_, unit) = UNITS.iter().find(|unit| unit.0 == self.period_s).unwrap();
        let mut options = vec![("rate", format!("{}r/{unit}", self.hits))];
        match self.algorithm {
            Algorithm::Window { buckets: 1 } => {}
            Algorithm::Window { buckets } => {
                options.push(("bucket", format!("{}s", self.period_s / buckets)));
            }
            Algorithm::CalendarMonth { .. } => options.push(("window", "calendar_month".into())),
            Algorithm::Bucket { burst } => options.push(("burst", burst.to_string())),
        }
        if self.bans {
            options.push(("ban", "1d".to_owned()));
        }
        if !self.has_default_pace {
            options.push(("pace", "fast".to_owned()));
        }
        options
    }
}

fn textbook(algorithm: Algorithm, hits: u32, period_s: u32) -> Policy {
    match algorithm {
        Algorithm::Window { buckets } => Policy::Window {
            limit: hits,
            bucket_ns: u64::from(period_s / buckets) * NS_PER_S,
            buckets: buckets.into(),
            weighted: false,
        },
        Algorithm::CalendarMonth { end_s } => Policy::Window {
            limit: hits,
            bucket_ns: end_s * NS_PER_S,
            buckets: 1,
            weighted: false,
        },
        Algorithm::Bucket { burst } => Policy::TokenBucket {
            rate: f64::from(hits) / f64::from(period_s),
            burst,
        },
    }
}

pub(crate) fn initial_rules(tenants: u64, start_s: u64) -> Vec<Rule> {
    let window = |buckets| Algorithm::Window { buckets };
    let bucket = |burst| Algorithm::Bucket { burst };
    let month = Algorithm::CalendarMonth {
        end_s: month_end_s(start_s),
    };
    let mut rules = vec![
        Rule::yearly("marker", Source::Files, 1_000_000),
        Rule::yearly("stream", Source::Files, 1_000_000),
        Rule::yearly("yearly", Source::Files, 60),
        Rule::new("sliding", Source::Files, 48, DAY_S, window(4)),
        Rule::new("slow", Source::Files, 2, HOUR_S, bucket(50)),
        Rule::new("quick", Source::Files, 2, 1, bucket(64)),
        Rule::new("zoned", Source::OwnZone, 40, 30 * DAY_S, window(1)),
        // nginx's `rate=60r/m` with `burst=5 nodelay`.
        Rule::new("paced", Source::LimitReq, 60, 60, bucket(6)),
        Rule::yearly("plans", Source::Xds, 50),
        Rule {
            bans: true,
            ..Rule::yearly("guarded", Source::Files, 12)
        },
        Rule::new("monthly", Source::Files, 40, 30 * DAY_S, month),
        Rule {
            has_default_pace: true,
            ..Rule::yearly("small", Source::Files, 20)
        },
    ];
    rules.extend((0..tenants).map(|n| Rule {
        domain: format!("gateway-{}", n % GATEWAYS),
        ..Rule::yearly(&format!("t{n}"), Source::Tenant, 2 + (n % 7) as u32)
    }));
    rules
}

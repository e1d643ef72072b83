//! Parses the `cost=`, `reserve=` and `charge=` options of `gabion_limit_rule`, and refuses
//! combinations that would read a variable before it has a value.

use gabion_rule::cost;
use gabion_rule::{Holds, Meter, Rule, amounts};

use crate::config::error::ConfError;
use crate::config::words::variables;

const DIRECTIVE: &str = "gabion_limit_rule";
pub(crate) const OPTIONS: [&str; 3] = ["cost", "reserve", "charge"];

/// The variables that measure a response. A name that ends in `_` is a prefix.
pub(crate) const MEASURES: [&str; 7] = [
    "body_bytes_sent",
    "bytes_received",
    "bytes_sent",
    "request_time",
    "sent_http_",
    "sent_trailer_",
    "session_time",
];
/// The prefix of the variables that have a value only once an upstream has been contacted.
pub(crate) const UPSTREAM: &str = "upstream_";

/// Whether a variable has one of these names. A name that ends in `_` matches as a prefix.
pub(crate) fn is_among(variable: &str, names: &[&str]) -> bool {
    names
        .iter()
        .any(|name| variable == *name || (name.ends_with('_') && variable.starts_with(name)))
}

/// Whether a template reads a variable that has its value only after the response.
fn is_late(template: Option<&str>) -> bool {
    let mut names = template.into_iter().flat_map(variables);
    names.any(|name| is_among(&name, &MEASURES) || name.starts_with(UPSTREAM))
}

/// Whether a template reads an upstream's headers, and nothing that is known only later.
pub(crate) fn is_upstream_header(template: &str) -> bool {
    let mut names = variables(template).into_iter().peekable();
    names.peek().is_some() && names.all(|name| name.starts_with("upstream_http_"))
}

/// The templates of a rule's costs.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Costs {
    /// The template of `cost=`.
    pub(crate) cost: Option<String>,
    /// The template of `reserve=`. If it is set, `cost` is read after the response.
    pub(crate) estimate: Option<String>,
    /// Whether the directive names no cost, so that `cost` is only the default of 1. A cost that
    /// the rules file gives the rule (its *price*) then takes precedence.
    pub(crate) is_cost_implied: bool,
}

impl Costs {
    /// Takes the word if it is one of the [`OPTIONS`].
    pub(crate) fn take(&mut self, word: &str) -> Result<bool, ConfError> {
        let bad = |why: &str| Err(ConfError::new(DIRECTIVE, word, why));
        let (option, value) = match word.split_once('=') {
            Some(("cost", value)) => (&mut self.cost, value),
            Some(("reserve", value)) => (&mut self.estimate, value),
            Some(("charge", "response")) => (&mut self.estimate, "0"),
            Some(("charge", _)) => return bad("write charge=response, or leave it out"),
            _ => return Ok(false),
        };
        if !value.contains('$') && cost::parse(value.as_bytes()).is_none() {
            return bad("write a number of hits in digits, or a variable");
        }
        match option.replace(value.to_owned()) {
            Some(_) => bad("it is given already; charge=response is the same as reserve=0"),
            None => Ok(true),
        }
    }

    /// Supplies a cost of 1 where `reserve=0` has none, since the request would otherwise never be
    /// charged.
    pub(crate) fn complete(&mut self) {
        if self.estimate.as_deref() == Some("0") && self.cost.is_none() {
            self.cost = Some("1".to_owned());
            self.is_cost_implied = true;
        }
    }

    /// A warning if a constant exceeds every limit of the rule.
    ///
    /// The constant is what must fit at admission: the estimate if there is one, or else the cost.
    /// A rule with `charge` adds its cost only after the response, so that need not fit.
    pub(crate) fn warning(&self, rule: &Rule) -> Option<String> {
        let (setting, text) = match &self.estimate {
            Some(estimate) => ("reserve=", estimate),
            None if rule.charge.is_some() => return None,
            None => ("cost=", self.cost.as_ref()?),
        };
        amounts::warning(rule, setting, cost::parse(text.as_bytes())?)
    }

    /// Refuses options that the rule cannot use.
    ///
    /// `meter` says what a request holds under the rule while it runs: a slot of a concurrency
    /// limit, a reservation, or nothing. A rule with `charge` counts by the response's status, so
    /// it may read its cost late.
    pub(crate) fn check(&self, rule: &Rule, meter: Option<&Meter>) -> Result<(), ConfError> {
        let holds = meter.map(|meter| meter.holds);
        let why = if holds == Some(Holds::Slot) {
            "a request takes one slot; remove cost="
        } else if is_late(self.estimate.as_deref()) {
            "reserve= is read before the response; move its variable to cost="
        } else if holds == Some(Holds::Reservation) {
            return Ok(());
        } else if self.estimate.is_some() {
            "add reserve: true to the rule in its file"
        } else if is_late(self.cost.as_deref()) && rule.charge.is_none() {
            "its cost is known only after the response; add charge=response, or reserve=N"
        } else {
            return Ok(());
        };
        Err(ConfError::new(DIRECTIVE, &rule.name, why))
    }
}

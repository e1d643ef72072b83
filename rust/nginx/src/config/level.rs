//! The directives of `http`, `server` and `location`: which rules apply, and how a denial looks.
//!
//! As in `limit_req`, a level that names rules replaces all of its parent's. Every other directive
//! is inherited separately. Rule names are looked up only after parsing.

use gabion_admit::headers::Families;
use gabion_rule::policy::yaml::nearest;

use crate::config::error::{ConfError, did_you_mean};
use crate::limits::{REJECT_STATUS_DEFAULT, RULES_PER_REQUEST_MAX};

/// Log level for a rejected request. A delay or a dry run logs one level lower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The default, as with `limit_req`.
    Error,
    /// `warn`.
    Warn,
    /// `notice`.
    Notice,
    /// `info`.
    Info,
}

/// The value of `gabion_limit` at one level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Names {
    /// `gabion_limit off`.
    Off,
    /// Rule names, in order.
    Rules(Vec<String>),
}

/// The value of `gabion_domain` at one level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Domain {
    /// `gabion_domain off`.
    Off,
    /// Applies this group of rules from the rules file, as far as they have `match: request`, and
    /// so match on a request's attributes.
    Of(String),
}

/// The directives of one configuration level. `None` means not set there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Level {
    /// `gabion on|off`.
    pub on: Option<bool>,
    /// `gabion_limit`.
    pub names: Option<Names>,
    /// `gabion_domain`.
    pub domain: Option<Domain>,
    /// `gabion_reject_status`.
    pub reject_status: Option<u16>,
    /// `gabion_headers`.
    pub headers: Option<Families>,
    /// `gabion_log_level`.
    pub log_level: Option<Severity>,
}

/// The directives that [`Level::apply`] accepts, for nginx's command table.
pub const DIRECTIVES: [&str; 6] = [
    "gabion",
    "gabion_limit",
    "gabion_domain",
    "gabion_reject_status",
    "gabion_headers",
    "gabion_log_level",
];

impl Level {
    /// Applies one directive.
    ///
    /// # Errors
    /// The directive is invalid or repeated.
    pub fn apply(&mut self, name: &str, args: &[&str]) -> Result<(), ConfError> {
        let bad = |value: &str, why: &str| Err(ConfError::new(name, value, why));
        let twice = match name {
            "gabion" => self.on.is_some(),
            "gabion_domain" => self.domain.is_some(),
            "gabion_reject_status" => self.reject_status.is_some(),
            // Lists of header families accumulate; `on` and `off` cannot be combined with them.
            "gabion_headers" => self
                .headers
                .is_some_and(|earlier| earlier == Families::NONE || matches!(args, ["on" | "off"])),
            "gabion_log_level" => self.log_level.is_some(),
            _ => false,
        };
        if twice {
            return bad(
                &args.join(" "),
                "it was given at this level already; keep one of the two",
            );
        }
        match (name, args) {
            ("gabion", ["on"]) => self.on = Some(true),
            ("gabion", ["off"]) => self.on = Some(false),
            ("gabion", _) => return bad(&args.join(" "), "write gabion on or gabion off"),
            ("gabion_limit", _) => return self.limit(args),
            ("gabion_domain", ["off"]) => self.domain = Some(Domain::Off),
            ("gabion_domain", [""]) => {
                return bad("", "a domain of the rules file is expected, or off");
            }
            ("gabion_domain", [name]) => self.domain = Some(Domain::Of((*name).to_owned())),
            ("gabion_headers", _) => self.headers = Some(families(self.headers, args)?),
            ("gabion_log_level", [word]) => self.log_level = Some(severity(word)?),
            ("gabion_reject_status", [text]) => {
                let has_three_digits = text.len() == 3 && text.bytes().all(|b| b.is_ascii_digit());
                match text.parse() {
                    Ok(status @ 400..=599) if has_three_digits => self.reject_status = Some(status),
                    _ => return bad(text, "a status from 400 to 599 is expected"),
                }
            }
            _ => return bad(&args.join(" "), "exactly one value is expected"),
        }
        Ok(())
    }

    /// Applies `gabion_limit`. Several of them at one level add up, but `off` must stand alone.
    fn limit(&mut self, args: &[&str]) -> Result<(), ConfError> {
        let bad = |value: &str, why: String| Err(ConfError::new("gabion_limit", value, why));
        let off = args.contains(&"off");
        let is_mixed = if off {
            args.len() > 1 || self.names.is_some()
        } else {
            self.names == Some(Names::Off)
        };
        if is_mixed {
            let why = "off cannot be combined with rule names at one level";
            return bad(&args.join(" "), why.into());
        }
        if off {
            self.names = Some(Names::Off);
            return Ok(());
        }
        let mut names = match self.names.take() {
            Some(Names::Rules(names)) => names,
            _ => Vec::new(),
        };
        for name in args {
            if names.iter().any(|known| known == name) {
                return bad(
                    name,
                    "the rule is named twice at this level; once is enough".into(),
                );
            }
            names.push((*name).to_owned());
        }
        if names.len() > RULES_PER_REQUEST_MAX {
            let why = format!("at most {RULES_PER_REQUEST_MAX} rules apply to one request");
            return bad(&args.join(" "), why);
        }
        self.names = Some(Names::Rules(names));
        Ok(())
    }

    /// Inherits unset directives from the parent level.
    pub fn inherit(&mut self, above: &Level) {
        self.on = self.on.or(above.on);
        if self.names.is_none() {
            self.names = above.names.clone();
        }
        if self.domain.is_none() {
            self.domain = above.domain.clone();
        }
        self.reject_status = self.reject_status.or(above.reject_status);
        self.headers = self.headers.or(above.headers);
        self.log_level = self.log_level.or(above.log_level);
    }

    /// Whether the module is enabled at this level.
    pub fn is_on(&self) -> bool {
        self.on.unwrap_or(true)
    }

    /// Status of a rejection.
    pub fn status(&self) -> u16 {
        self.reject_status.unwrap_or(REJECT_STATUS_DEFAULT)
    }

    /// The header families to send.
    pub fn families(&self) -> Families {
        self.headers.unwrap_or(Families::ALL)
    }

    /// Severity of a rejection's log line.
    pub fn severity(&self) -> Severity {
        self.log_level.unwrap_or(Severity::Error)
    }
}

/// Adds the words of one `gabion_headers` to those given `earlier` at this level. A family is a
/// group of response headers: `x` for `X-RateLimit-*`, for example.
fn families(earlier: Option<Families>, words: &[&str]) -> Result<Families, ConfError> {
    let known = ["x", "ietf", "retry_after", "name", "on", "off"];
    let mut sent = earlier.unwrap_or(Families::NONE);
    for word in words {
        let is_family = sent.add(word);
        if is_family {
            continue;
        }
        match *word {
            "off" if words.len() == 1 => {}
            "on" if words.len() == 1 => sent = Families::ALL,
            "on" | "off" => {
                let why = "use it alone, or list families: x ietf retry_after name";
                return Err(ConfError::new("gabion_headers", *word, why));
            }
            _ => {
                let near = did_you_mean(nearest(word, known));
                let why = format!("it is not one of x, ietf, retry_after, name, on, off{near}");
                return Err(ConfError::new("gabion_headers", *word, why));
            }
        }
    }
    Ok(sent)
}

pub(crate) fn severity(word: &str) -> Result<Severity, ConfError> {
    match word {
        "error" => Ok(Severity::Error),
        "warn" => Ok(Severity::Warn),
        "notice" => Ok(Severity::Notice),
        "info" => Ok(Severity::Info),
        _ => {
            let why = "it is not one of info, notice, warn, error";
            Err(ConfError::new("gabion_log_level", word, why))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn level(lines: &[&str]) -> Result<Level, ConfError> {
        let mut level = Level::default();
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            level.apply(words[0], &words[1..])?;
        }
        Ok(level)
    }

    #[test]
    fn a_level_replaces_its_parents_rules_and_inherits_the_rest() {
        let above = level(&["gabion_limit a b", "gabion_reject_status 503", "gabion off"]).unwrap();
        let mut child = level(&["gabion_limit c", "gabion on"]).unwrap();
        child.inherit(&above);
        assert_eq!(child.names, Some(Names::Rules(vec!["c".into()])));
        assert_eq!((child.status(), child.is_on()), (503, true));
        let domains = level(&["gabion_domain edge"]).unwrap();
        let mut off = level(&["gabion_domain off"]).unwrap();
        off.inherit(&domains);
        assert_eq!(off.domain, Some(Domain::Off));
        child.inherit(&domains);
        assert_eq!(child.domain, Some(Domain::Of("edge".into())));
        let mut other = Level::default();
        other.inherit(&above);
        assert_eq!(other, above);
        let mut off = level(&["gabion_limit off"]).unwrap();
        off.inherit(&above);
        assert_eq!(off.names, Some(Names::Off));
    }

    #[test]
    fn several_lines_of_one_level_add_up() {
        let level = level(&["gabion_limit a", "gabion_limit b c"]).unwrap();
        let names = ["a", "b", "c"].map(str::to_owned).to_vec();
        assert_eq!(level.names, Some(Names::Rules(names)));
    }

    #[test]
    fn families_of_headers() {
        let of = |line: &str| level(&[line]).unwrap().families();
        assert_eq!(of("gabion on"), Families::ALL);
        assert_eq!(of("gabion_headers off"), Families::NONE);
        let some = of("gabion_headers x retry_after");
        assert!(some.x && some.retry_after && !some.ietf && !some.name);
    }

    #[test]
    fn invalid_values_are_rejected_with_a_fix() {
        for (lines, expected) in [
            (vec!["gabion maybe"], "write gabion on or gabion off"),
            (
                vec!["gabion on", "gabion off"],
                "given at this level already",
            ),
            (vec!["gabion_limit a off"], "off cannot be combined"),
            (
                vec!["gabion_limit off", "gabion_limit a"],
                "off cannot be combined",
            ),
            (
                vec!["gabion_limit a", "gabion_limit off"],
                "off cannot be combined",
            ),
            (vec!["gabion_limit a a"], "named twice"),
            (
                vec!["gabion_limit a b c d e f g h i j k l m n o p q"],
                "at most 16",
            ),
            (vec!["gabion_reject_status 200"], "from 400 to 599"),
            (vec!["gabion_reject_status +42"], "from 400 to 599"),
            (vec!["gabion_reject_status 600"], "from 400 to 599"),
            (vec!["gabion_headers itf"], "did you mean ietf?"),
            (vec!["gabion_headers x off"], "use it alone"),
            (vec!["gabion_log_level debug"], "not one of info"),
            (vec!["gabion_domain a b"], "exactly one value"),
            (vec!["gabion_domain a", "gabion_domain off"], "already"),
        ] {
            let error = level(&lines).unwrap_err().to_string();
            assert!(error.contains(expected), "{lines:?}: {error}");
            assert!(error.starts_with("\"gabion"), "{error}");
        }
    }
}

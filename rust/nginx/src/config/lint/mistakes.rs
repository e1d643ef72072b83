//! Finds keys, conditions and costs that nginx reads differently from their author: it has no
//! operators, ends a name at a dash, and takes a name without `$` for text.
//!
//! ```text
//! key:$http_x-api-key     reads $http_x, followed by the text "-api-key"
//! except_if=$a=1          is never empty, so it is always true
//! cost=$size*2            is never a number
//! ```
//!
//! A mistake is an error if the template alone proves it. A conclusion from a variable's values is
//! a warning, since the outline omits some of them, and a script can assign others.

use std::collections::{BTreeMap, BTreeSet};

use gabion_rule::cost;

use super::outline::Directive;
use super::{Definitions, flatten};
use crate::config::cost::{MEASURES, UPSTREAM, is_among};
use crate::config::error::ConfError;
use crate::config::words::template::{Template, Variable, is_in_name};
use crate::config::words::variables;
use crate::request::truth::is_true;

/// Variables whose value is always text: true as a condition, and no number.
const ALWAYS_TEXT: [&str; 16] = [
    "binary_remote_addr",
    "document_uri",
    "gabion_client_network",
    "host",
    "hostname",
    "realip_remote_addr",
    "remote_addr",
    "request",
    "request_id",
    "request_method",
    "request_uri",
    "scheme",
    "server_addr",
    "server_protocol",
    "ssl_client_verify",
    "uri",
];
/// The variables of [`ALWAYS_TEXT`] that are empty without a server's name or without TLS. A
/// condition may test for that.
const SOMETIMES_EMPTY: [&str; 2] = ["host", "ssl_client_verify"];
/// Other variables that often make a key. A name that ends in `_` is a prefix.
const USUAL_KEYS: [&str; 13] = [
    "arg_",
    "content_length",
    "cookie_",
    "gabion_attr_",
    "http_",
    "jwt_claim_",
    "proxy_protocol_",
    "query_string",
    "remote_user",
    "server_name",
    "server_port",
    "ssl_",
    "upstream_",
];
/// The prefixes of variables that name a header, with `_` for `-`.
const HEADERS: [&str; 5] = [
    "http_",
    "sent_http_",
    "sent_trailer_",
    "upstream_http_",
    "upstream_trailer_",
];
/// The headers of one word that make a key, and start the name of no other usual header.
const WHOLE_HEADERS: [&str; 6] = [
    "authorization",
    "cookie",
    "forwarded",
    "host",
    "origin",
    "referer",
];
/// The prefixes of variables that name a cookie or an argument exactly. nginx does not map `_` to
/// `-` there, so a name such as `api-key` cannot be written.
const EXACT_NAMES: [&str; 3] = ["arg_", "cookie_", "upstream_cookie_"];

/// What is wrong with a template, and the remedy.
enum Problem {
    /// The template cannot do what it says, so the configuration is refused.
    Proven(String),
    /// Its author may mean it, so it is only a warning.
    Likely(String),
}

impl Problem {
    fn new(is_proven: bool, text: String) -> Problem {
        if is_proven {
            Problem::Proven(text)
        } else {
            Problem::Likely(text)
        }
    }

    /// The warning or the error about a word of `directive`, written in its statement `holder`.
    fn report(
        self,
        directive: &Directive,
        holder: &Directive,
        word: &str,
    ) -> Result<String, ConfError> {
        match self {
            Problem::Likely(text) => Ok(warning(holder, word, &text)),
            Problem::Proven(text) => {
                let why = format!("at {}, it {text}", holder.place);
                Err(ConfError::new(&directive.words[0], word, why))
            }
        }
    }
}

/// What a directive does with a template.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Key,
    Condition,
    Cost,
}

/// A template, and the word that holds it.
struct Use<'d> {
    role: Role,
    /// The whole argument, such as `cost=$size`, which the warning quotes.
    word: &'d str,
    /// The template in it, such as `$size`.
    text: &'d str,
}

impl<'d> Use<'d> {
    fn key(word: &'d str) -> Self {
        Use {
            role: Role::Key,
            word,
            text: word,
        }
    }

    /// Reads an argument of `gabion_limit_rule`, or an option of `gabion_limit_conn`.
    fn of_rule(word: &'d str) -> Option<Self> {
        if word.starts_with('$') {
            return Some(Use::key(word));
        }
        let (name, rest) = word.split_at(word.find([':', '='])?);
        let (role, text) = match (name, rest.split_at(1)) {
            // `NAME:TEMPLATE` is a named part of the key.
            (_, (":", text)) => (Role::Key, text.trim_matches('"')),
            ("fallback" | "queue_fair_by", (_, text)) => (Role::Key, text),
            ("only_if" | "except_if", (_, text)) => (Role::Condition, text),
            ("cost" | "reserve", (_, text)) => (Role::Cost, text),
            _ => return None,
        };
        Some(Use { role, word, text })
    }
}

/// The templates in one of the module's directives.
fn uses(directive: &Directive) -> Vec<Use<'_>> {
    match (&*directive.words[0], &directive.words[1..]) {
        ("gabion_limit_rule", [_, words @ ..]) => {
            words.iter().filter_map(|word| Use::of_rule(word)).collect()
        }
        ("gabion_limit_conn", [_, _, options @ ..]) => options
            .iter()
            .filter_map(|word| Use::of_rule(word))
            .collect(),
        ("gabion_bind", [_, text]) => vec![Use::key(text)],
        ("gabion_limit_req_zone" | "gabion_limit_conn_zone", [key, ..]) => vec![Use::key(key)],
        _ => Vec::new(),
    }
}

/// The variable that a directive defines, and the template that it starts from.
fn definition(directive: &Directive) -> Option<(String, &str)> {
    let (target, source) = match (&*directive.words[0], &directive.words[1..]) {
        ("set" | "auth_request_set", [target, source]) => (target, &**source),
        ("map" | "geo" | "split_clients", [source, target]) => (target, &**source),
        // `geo` reads the client's address unless it names a source.
        ("geo", [target]) => (target, "$remote_addr"),
        _ => return None,
    };
    Some((variables(target).pop()?, source))
}

/// The value of a `map` or `geo` when nothing matches, or that of `*` in `split_clients`.
fn default_of(directive: &Directive) -> Option<&str> {
    let (_, value) = directive
        .values()
        .find(|(entry, _)| matches!(&*entry.words[0], "default" | "*"))?;
    Some(value)
}

fn warning(directive: &Directive, word: &str, problem: &str) -> String {
    format!("\"{word}\" at {} {problem}", directive.place)
}

/// Why a variable is not the header, cookie or argument that its text seems to name.
///
/// `is_own` says that the template is a limit's own. In a variable's definition, the text after an
/// argument or a cookie may tell keys apart, as in `$arg_user-read`.
fn cut_name(variable: &Variable<'_>, is_own: bool) -> Option<Problem> {
    let Variable { name, after, .. } = *variable;
    let mut chars = after.chars();
    let separator = chars.next()?;
    // `after` is the text that follows the name. Braces show that the author meant the name to end
    // there, and so does a separator that no part of a name follows.
    if variable.has_braces || !chars.next().is_some_and(is_in_name) {
        return None;
    }
    let lower_case = name.to_ascii_lowercase();
    let mut prefixes = HEADERS.iter().chain(&EXACT_NAMES);
    let stem = prefixes.find_map(|prefix| lower_case.strip_prefix(prefix))?;
    let is_header = is_among(&lower_case, &HEADERS);
    // In `$http_x_user-login` and `$http_host-api`, the name may well end at the dash.
    let may_be_whole = stem.contains('_') || (is_header && WHOLE_HEADERS.contains(&stem));
    let remedy = if separator == '-' && is_header {
        let end = after.find(|c| !is_in_name(c) && c != '-');
        let rest = after[..end.unwrap_or(after.len())].trim_end_matches('-');
        format!("write ${name}{}", rest.replace('-', "_"))
    } else if "-.[".contains(separator) && !is_header {
        "take the value from $http_cookie or $args with a map".to_owned()
    } else {
        return None;
    };
    let text = format!(
        "reads ${name}, since a variable's name ends at \"{separator}\"; {remedy}, or write \
         ${{{name}}} if the rest is text"
    );
    Some(Problem::new(!may_be_whole && (is_header || is_own), text))
}

fn is_usual_variable(name: &str) -> bool {
    name.chars().all(is_in_name) && (is_among(name, &ALWAYS_TEXT) || is_among(name, &USUAL_KEYS))
}

fn lacks_dollar(name: &str) -> String {
    format!("is text, the same for every request; to read the variable, use ${name}")
}

/// The variables that the configuration defines.
struct Defined<'d> {
    /// The directives that assign each variable.
    by_name: BTreeMap<String, Vec<&'d Directive>>,
    /// The variables that nginx reads to compute each one.
    definitions: Definitions,
}

impl<'d> Defined<'d> {
    fn new(outline: &'d [Directive]) -> Self {
        let mut by_name: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for directive in flatten(outline) {
            if let Some((name, _)) = definition(directive) {
                by_name.entry(name).or_default().push(directive);
            }
        }
        Defined {
            by_name,
            definitions: Definitions::at_evaluation(outline),
        }
    }

    fn of(&self, name: &str) -> &[&'d Directive] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    /// The directive that alone gives a variable its values.
    fn only(&self, name: &str) -> Option<&'d Directive> {
        match self.of(name) {
            [only] => Some(only),
            _ => None,
        }
    }

    /// The directives that define these variables, and all that those depend on.
    fn behind(&self, names: Vec<String>) -> Vec<&'d Directive> {
        let names = self.definitions.inputs(names);
        let directives = names.iter().flat_map(|name| self.of(name));
        directives.copied().collect()
    }

    /// The problem if a constant key is the name of a variable or of a header, and so probably
    /// lacks `$`.
    ///
    /// `X-Api-Key` suggests `$http_x_api_key`, and `{remote_addr}` suggests `$remote_addr`. Dashes
    /// are read as underscores only in a name that has an underscore too.
    fn forgotten_dollar(&self, text: &str) -> Option<String> {
        let name = text.trim_matches(['{', '}', '%']).to_ascii_lowercase();
        let underscored = name.replace('-', "_");
        if name.starts_with("x-") && underscored.chars().all(is_in_name) {
            Some(lacks_dollar(&format!("http_{underscored}")))
        } else if self.by_name.contains_key(&name) {
            Some(lacks_dollar(&name))
        } else if name.contains('_') && is_usual_variable(&underscored) || is_usual_variable(&name)
        {
            Some(lacks_dollar(&underscored))
        } else {
            None
        }
    }

    /// Why a condition is always true, if it is.
    fn condition_problem(&self, template: &Template<'_>) -> Option<Problem> {
        // What is left with all variables empty is constant text, which every request has.
        let text = template.with_values("");
        if is_true(text.as_bytes()) {
            return Some(Problem::Proven(format!(
                "is always true, since \"{text}\" is text and no operator; compare, negate or \
                 combine in a map, and name its variable"
            )));
        }
        // In `$a$b`, two maps with the false default `0` give `00`, which is true.
        let defaults = template.variables.iter().filter_map(|variable| {
            let directive = self.only(&variable.name.to_ascii_lowercase())?;
            default_of(directive).filter(|value| !is_true(value.as_bytes()))
        });
        let joined = String::from_iter(defaults);
        if is_true(joined.as_bytes()) {
            return Some(Problem::Likely(format!(
                "joins false values into \"{joined}\", which is true; combine them in a map"
            )));
        }
        let name = template.only_variable()?;
        let is_text = self.is_always_text(&name);
        if !is_text && !self.is_never_false(&name) {
            return None;
        }
        let text = format!(
            "is always true, since ${name} is never empty, 0, false, off or no; map its values to \
             1 and 0"
        );
        let is_proven = is_text && !is_among(&name, &SOMETIMES_EMPTY);
        Some(Problem::new(is_proven, text))
    }

    /// `stream` lacks most of those variables, so a configuration can define its own there.
    fn is_always_text(&self, name: &str) -> bool {
        is_among(name, &ALWAYS_TEXT) && self.of(name).is_empty()
    }

    /// Whether a `map`, `geo` or `split_clients` chooses between constants that are all true.
    ///
    /// Without a default, an unmatched value is empty, and so false. A map with a single value is
    /// not reported.
    fn is_never_false(&self, name: &str) -> bool {
        let Some(map) = self.only(name) else {
            return false;
        };
        let all = BTreeSet::from_iter(map.values().map(|(_, value)| value));
        let are_true = all
            .iter()
            .all(|value| !value.contains('$') && is_true(value.as_bytes()));
        default_of(map).is_some() && all.len() > 1 && are_true
    }

    /// Why a cost is not always a number, if that can be seen.
    fn cost_problem(&self, template: &Template<'_>) -> Option<Problem> {
        // If it is no number even when every variable is 1, the constant text spoils it.
        if cost::parse(template.with_values("1").as_bytes()).is_none() {
            let problem = "is never a number, since nginx does no arithmetic; compute the cost \
                           in a map or in the upstream";
            return Some(Problem::Proven(problem.to_owned()));
        }
        let name = template.only_variable()?;
        if self.is_always_text(&name) {
            let problem = format!("is never a number; map ${name} to one");
            return Some(Problem::Proven(problem));
        }
        let (entry, value) = self.only(&name)?.values().find(|(_, value)| {
            let sample = Template::new(value).with_values("1");
            // An empty value or `-` is not reported, since it is no misspelt number.
            !matches!(*value, "" | "-") && cost::parse(sample.as_bytes()).is_none()
        })?;
        Some(Problem::Likely(format!(
            "can be \"{value}\", which is no number; write digits at {}",
            entry.place
        )))
    }

    /// A cut name comes first, since it is the cause of the other problems.
    fn problems(&self, used: &Use<'_>) -> Vec<Problem> {
        let template = Template::new(used.text);
        let variables = template.variables.iter();
        let mut problems = Vec::from_iter(variables.filter_map(|one| cut_name(one, true)));
        problems.extend(match used.role {
            Role::Key => self.forgotten_dollar(used.text).map(Problem::Likely),
            Role::Condition => self.condition_problem(&template),
            Role::Cost => self.cost_problem(&template),
        });
        problems
    }
}

/// Checks the templates in the definition of a variable, and returns the warnings.
fn in_definition(directive: &Directive) -> Result<Vec<String>, ConfError> {
    let source = definition(directive).map(|(_, source)| (directive, source));
    let mut warnings = Vec::new();
    for (holder, text) in source.into_iter().chain(directive.values()) {
        // Words such as `host` and `request` are ordinary values.
        if text.contains('_') && is_usual_variable(text) {
            warnings.push(warning(holder, text, &lacks_dollar(text)));
        }
        let variables = Template::new(text).variables;
        for problem in variables.iter().filter_map(|one| cut_name(one, false)) {
            warnings.push(problem.report(directive, holder, text)?);
        }
    }
    Ok(warnings)
}

/// The `set` directives that run before any upstream has answered. Named and internal locations are
/// left out, since an upstream's redirect can lead there.
fn early_sets(block: &[Directive]) -> Vec<&Directive> {
    let mut sets = Vec::new();
    for directive in block {
        let is_named = directive.words.iter().any(|word| word.starts_with('@'));
        let is_internal = directive.has_flag("internal");
        if directive.is("set") {
            sets.push(directive);
        } else if !is_named && !is_internal {
            sets.extend(early_sets(&directive.block));
        }
    }
    sets
}

/// Warnings about each `set` that copies a part of the response into one of the late `costs`, which
/// are variables that may be read after the response. `set` runs before there is one.
fn copied_too_early(
    outline: &[Directive],
    defined: &Defined<'_>,
    costs: Vec<String>,
) -> Vec<String> {
    let needed = defined.definitions.inputs(costs);
    let mut warnings = Vec::new();
    for set in early_sets(outline) {
        let Some((_, source)) = definition(set).filter(|(name, _)| needed.contains(name)) else {
            continue;
        };
        let late = defined.definitions.inputs(variables(source));
        let late = late.iter().find(|name| {
            // These are variables such as `$bytes_sent` and `$upstream_*`, unless the configuration
            // defines the name itself.
            let is_late =
                is_among(name, &MEASURES) || is_among(name, &[UPSTREAM, "request_length"]);
            is_late && defined.of(name).is_empty()
        });
        if let Some(name) = late {
            let problem = format!(
                "reads ${name} before it has its value; name it in the limit itself, or use a map"
            );
            warnings.push(warning(set, "set", &problem));
        }
    }
    warnings
}

/// Checks the templates of all limits and the variables that they read, and returns the warnings.
pub(crate) fn misread_templates(outline: &[Directive]) -> Result<BTreeSet<String>, ConfError> {
    let defined = Defined::new(outline);
    let mut warnings = BTreeSet::new();
    let mut read = Vec::new();
    let mut late_costs = Vec::new();
    for directive in flatten(outline) {
        let mut words = directive.words.iter();
        let charges_late =
            words.any(|word| word == "charge=response" || word.starts_with("reserve="));
        for used in uses(directive) {
            for problem in defined.problems(&used) {
                warnings.insert(problem.report(directive, directive, used.word)?);
            }
            read.extend(variables(used.text));
            // A rule from the rules file may use any attribute of `gabion_bind` as its late cost.
            let is_attribute = directive.is("gabion_bind");
            if is_attribute || (charges_late && used.word.starts_with("cost=")) {
                late_costs.extend(variables(used.text));
            }
        }
    }
    for directive in defined.behind(read) {
        warnings.extend(in_definition(directive)?);
    }
    warnings.extend(copied_too_early(outline, &defined, late_costs));
    Ok(warnings)
}

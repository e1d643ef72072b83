//! Reads the setting `response_headers`: a list of words that says which responses get rate-limit
//! headers, and which families of headers they get. `[always, all]` is an example.
//!
//! A *family* is one convention for such headers, such as `X-RateLimit-*` or `Retry-After`. By
//! default only denials get headers, and they get those two families. gabiond and the Envoy module
//! call `response_headers` when they read their configuration.

use gabion_admit::headers::Families;
use gabion_rule::on_off::is_off;
use gabion_rule::policy::MapReader;
use gabion_rule::policy::yaml::nearest;

/// Which responses carry headers or metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum When {
    /// Denials only.
    #[default]
    Denied,
    /// Every response to which a limit applies.
    Always,
    /// None.
    Off,
}

impl When {
    pub const WORDS: [&'static str; 3] = ["denied", "always", "off"];

    pub fn of(word: &str) -> Option<When> {
        match word {
            "denied" => Some(When::Denied),
            "always" => Some(When::Always),
            _ if is_off(word) => Some(When::Off),
            _ => None,
        }
    }

    /// Whether a response with this verdict gets the headers.
    pub fn holds(self, denied: bool) -> bool {
        match self {
            When::Denied => denied,
            When::Always => true,
            When::Off => false,
        }
    }
}

/// The header families that are sent by default: `X-RateLimit-*` and `Retry-After`.
pub const FAMILIES: Families = Families {
    x: true,
    retry_after: true,
    ..Families::NONE
};

/// Which responses carry headers, and of which families. Naming any family replaces the default
/// families instead of adding to them.
pub fn response_headers(map: &mut MapReader<'_, '_>) -> (When, Families) {
    let words = map.texts("response_headers").unwrap_or_default();
    let mut when = None;
    let mut families = None;
    for word in words {
        if let Some(parsed) = When::of(word) {
            if when.replace(parsed).is_some() {
                let message = "denied, always and off cannot be combined; keep one";
                map.problem("response_headers", message);
            }
        } else if word == "all" {
            families = Some(Families::ALL);
        } else if !families.get_or_insert(Families::NONE).add(word) {
            let words: [&[&str]; 3] = [&When::WORDS, &Families::WORDS, &["all"]];
            unknown(map, "response_headers", word, &words);
        }
    }
    if when == Some(When::Off) && families.is_some() {
        let message = "off sends no headers; remove the header families, or write denied or always";
        map.problem("response_headers", message);
    }
    (when.unwrap_or_default(), families.unwrap_or(FAMILIES))
}

/// Reports a word that is not among the `known` ones.
pub fn unknown(map: &MapReader<'_, '_>, key: &'static str, word: &str, known: &[&[&str]]) {
    let words: Vec<&str> = known.concat();
    let near = nearest(word, words.iter().copied());
    let near = near.map_or(String::new(), |near| format!("; did you mean {near}?"));
    map.problem(
        key,
        format!("{word} is not one of: {}{near}", words.join(", ")),
    );
}

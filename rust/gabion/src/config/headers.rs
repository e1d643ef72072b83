//! The setting `response_headers`: a list of words, such as `[always, all]`, that says which
//! responses get rate-limit headers, and which families of headers they get.

use gabion_admit::headers::Families;
use gabion_rule::on_off::is_off;
use gabion_rule::policy::values::OneOrMany;
use gabion_rule::policy::yaml::nearest;
use serde::Deserialize;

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
    /// The words that [`When::of`] accepts.
    pub const WORDS: [&'static str; 3] = ["denied", "always", "off"];

    /// Parses one word of a setting.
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
const FAMILIES: Families = Families {
    x: true,
    retry_after: true,
    ..Families::NONE
};

/// Which responses carry headers, and of which families. Naming any family replaces the default
/// families instead of adding to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "OneOrMany<String>")]
pub struct ResponseHeaders {
    /// Which responses carry headers.
    pub when: When,
    /// Whether the setting has said which responses, rather than left that to the default.
    pub is_when_stated: bool,
    /// Which header families are sent.
    pub families: Families,
}

impl Default for ResponseHeaders {
    fn default() -> Self {
        Self {
            when: When::default(),
            is_when_stated: false,
            families: FAMILIES,
        }
    }
}

impl TryFrom<OneOrMany<String>> for ResponseHeaders {
    type Error = String;

    fn try_from(OneOrMany(words): OneOrMany<String>) -> Result<Self, String> {
        let mut when = None;
        let mut families = None;
        for word in &words {
            if let Some(parsed) = When::of(word) {
                if when.replace(parsed).is_some() {
                    return Err("denied, always and off cannot be combined; keep one".to_owned());
                }
            } else if word == "all" {
                families = Some(Families::ALL);
            } else if !families.get_or_insert(Families::NONE).add(word) {
                let known = [&When::WORDS[..], &Families::WORDS, &["all"]].concat();
                return Err(not_one_of(word, &known));
            }
        }
        if when == Some(When::Off) && families.is_some() {
            let why = "off sends no headers; remove the header families, or write denied or always";
            return Err(why.to_owned());
        }
        Ok(Self {
            when: when.unwrap_or_default(),
            is_when_stated: when.is_some(),
            families: families.unwrap_or(FAMILIES),
        })
    }
}

/// The error for a word that is not among the `known` words, with the word that was probably meant.
pub fn not_one_of(word: &str, known: &[&str]) -> String {
    let near = nearest(word, known.iter().copied());
    let near = near.map_or(String::new(), |near| format!("; did you mean {near}?"));
    format!("{word} is not one of: {}{near}", known.join(", "))
}

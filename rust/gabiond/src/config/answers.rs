//! The settings `response_headers` and `dynamic_metadata`.

use gabion::admit::headers::Families;
use gabion::rule::policy::yaml::nearest;
use gabion::rule::policy::MapReader;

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
    const WORDS: [&'static str; 3] = ["denied", "always", "off"];

    fn of(word: &str) -> Option<When> {
        match word {
            "denied" => Some(When::Denied),
            "always" => Some(When::Always),
            "off" => Some(When::Off),
            _ => None,
        }
    }

    /// Whether a response with this verdict is included.
    pub fn holds(self, denied: bool) -> bool {
        match self {
            When::Denied => denied,
            When::Always => true,
            When::Off => false,
        }
    }
}

/// What responses carry in addition to the verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answers {
    /// Which responses carry headers.
    pub headers: When,
    /// Which header families are sent.
    pub families: Families,
    /// Which responses carry `dynamic_metadata`.
    pub metadata: When,
    /// Whether the metadata also has the fields of envoyproxy/ratelimit.
    pub reference_fields: bool,
}

impl Default for Answers {
    fn default() -> Self {
        Answers {
            headers: When::default(),
            families: FAMILIES,
            metadata: When::default(),
            reference_fields: false,
        }
    }
}

/// The `dynamic_metadata` value that enables the fields of envoyproxy/ratelimit.
const REFERENCE: &str = "reference";

/// The header families that are sent by default.
const FAMILIES: Families = Families {
    x: true,
    retry_after: true,
    ..Families::NONE
};

pub(super) fn answers(map: &mut MapReader<'_, '_>) -> Answers {
    let mut answers = Answers::default();
    let words = map.texts("response_headers").unwrap_or_default();
    let (mut when, mut families) = (None, None);
    for word in words {
        let before = (when, families);
        if let Some(parsed) = When::of(word) {
            when = Some(parsed);
            if before.0.is_some() {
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
    answers.headers = when.unwrap_or_default();
    answers.families = families.unwrap_or(FAMILIES);
    metadata(map, &mut answers);
    answers
}

fn metadata(map: &mut MapReader<'_, '_>, answers: &mut Answers) {
    const KEY: &str = "dynamic_metadata";
    let mut when = None;
    for word in map.texts(KEY).unwrap_or_default() {
        match When::of(word) {
            Some(_) if when.is_some() => {
                map.problem(KEY, "denied, always and off cannot be combined; keep one");
            }
            Some(parsed) => when = Some(parsed),
            None if word == REFERENCE => answers.reference_fields = true,
            None => unknown(map, KEY, word, &[&When::WORDS, &[REFERENCE]]),
        }
    }
    if when == Some(When::Off) && answers.reference_fields {
        map.problem(
            KEY,
            "off sends no metadata; remove reference, or write denied or always",
        );
    }
    answers.metadata = when.unwrap_or_default();
}

fn unknown(map: &MapReader<'_, '_>, key: &'static str, word: &str, known: &[&[&'static str]]) {
    let words: Vec<&str> = known.concat();
    let near = nearest(word, words.iter().copied());
    let near = near.map_or(String::new(), |near| format!("; did you mean {near}?"));
    map.problem(
        key,
        format!("{word} is not one of: {}{near}", words.join(", ")),
    );
}

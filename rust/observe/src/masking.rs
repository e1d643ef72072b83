//! Replaces values that look like credentials with `***`. spec: ban-15
//!
//! Keys are stored whole, for a reader with the admin token. They are masked on their way out, so
//! it does not matter which member or release has recorded them.

mod rules;

use std::fmt::Write as _;

use arrayvec::ArrayString;
use gabion_pipeline::Entry;
use gabion_rule::{Key, Rule};
use sha2::{Digest as _, Sha256};

use crate::credential::{
    credential_start, has_random_word, is_credential_name, is_in_word, is_password, looks_random,
};
use crate::key_id::{Id, id_in, unambiguous};
pub use crate::sampling::disclosure::Disclosure;
use crate::sampling::text::{FNV_START, Formatter, TEXT_BYTES, Text, fnv1a, name};
pub use rules::{
    anonymous_rule, mask_generated_names, masked_clauses, masked_limiter, masked_rule,
    random_literal,
};

/// What stands for a credential.
pub const MASK: &str = "***";

/// Eight hexadecimal digits that tell credentials apart, and are the same on every member. The
/// result is empty for a `secret` that may be guessable, such as a password, because anyone could
/// test guesses against the digits.
fn fingerprint(name: &[u8], secret: &[u8]) -> ArrayString<8> {
    let mut digits = ArrayString::new();
    if has_random_word(secret) && !is_password(name, secret) {
        for byte in &Sha256::digest(secret)[..4] {
            let _ = write!(digits, "{byte:02x}"); // four bytes fit
        }
    }
    digits
}

/// A value with its credential masked; `None` if it has none, or the setting shows it. Does not
/// allocate.
pub fn masked_value(formatter: &Formatter, entry: Entry<'_>) -> Option<Text> {
    let (key, value) = entry;
    if formatter.disclosure == Disclosure::Shown {
        return None;
    }
    // `start` is empty unless the value is a path.
    let (start, secret) = value.split_at(credential_start(key, value)?);
    let start = Formatter::new(true).value(start);
    let mut text = Text::new();
    // Half of the text is left for the mask.
    text.push_str(&name::<{ TEXT_BYTES / 2 }>(&start));
    text.push_str(MASK);
    text.push_str(&fingerprint(key, secret));
    Some(text)
}

/// As [`Formatter::entries`], with [`masked_value`] for credentials. `None` if there are none, or
/// all values are hashed.
///
/// The hash covers the masked entries, including those that do not fit the text.
fn masked_entries<'e>(
    formatter: &Formatter,
    entries: impl Iterator<Item = Entry<'e>>,
) -> Option<(Text, u64)> {
    if !formatter.shows_values() {
        return None;
    }
    // Longer than a text, so that `name` marks the cut.
    let mut all = ArrayString::<{ 3 * TEXT_BYTES }>::new();
    let mut hash = FNV_START;
    let mut has_credential = false;
    for (key, value) in entries {
        let masked = masked_value(formatter, (key, value));
        has_credential |= masked.is_some();
        let shown = masked.as_ref().map_or(value, |text| text.as_bytes());
        let (text, entry_hash) = formatter.entries(std::iter::once((key, shown)));
        hash = fnv1a(hash, &entry_hash.to_le_bytes());
        // Once the text is too long, further entries only go into the hash.
        if all.len() <= TEXT_BYTES {
            let comma = if all.is_empty() { "" } else { "," };
            all.push_str(comma);
            all.push_str(&text);
        }
    }
    has_credential.then(|| (name(&all), hash))
}

/// As [`Formatter::entries`], for a metric's label. Does not allocate.
pub fn label<'e>(
    formatter: &Formatter,
    entries: impl Iterator<Item = Entry<'e>> + Clone,
) -> (Text, u64) {
    masked_entries(formatter, entries.clone()).unwrap_or_else(|| formatter.entries(entries))
}

/// A key's text for the log, and whether it is masked. Does not allocate.
pub(crate) fn logged_key(formatter: &Formatter, entries: &[Entry<'_>]) -> (Text, bool) {
    match masked_entries(formatter, entries.iter().copied()) {
        Some((text, _)) => (text, true),
        None => (formatter.entries(entries.iter().copied()).0, false),
    }
}

/// Whether an expression such as `$host:$http_x_api_key` has a variable named like a credential.
pub fn has_credential_variable(expression: &str) -> bool {
    expression.split('$').skip(1).any(|rest| {
        let mut words = rest
            .trim_start_matches('{')
            .split(|c: char| c != '_' && !c.is_ascii_alphanumeric());
        is_credential_name(words.next().unwrap_or_default().as_bytes())
    })
}

/// Masks the credentials in `name=value,name=value`; `None` if there are none. A value can hold
/// commas, so a credential lasts until a name that `is_name` knows.
pub fn masked_text(text: &str, is_name: impl Fn(&str) -> bool) -> Option<String> {
    let mut parts = Vec::new();
    let mut has_credential = false;
    let mut is_in_credential = false;
    for part in text.split(',') {
        let (name, value) = part.split_once('=').unwrap_or(("", part));
        // Whether this part starts a new entry, rather than continuing a value that has a comma.
        let is_entry = parts.is_empty() || is_name(name);
        // This part follows a comma inside a credential, and is masked with it.
        if is_in_credential && !is_entry {
            continue;
        }
        let start = match credential_start(name.as_bytes(), value.as_bytes()) {
            Some(start) => Some(part.len() - value.len() + start),
            None if is_entry => None,
            // The `=` may belong to the previous value, so the whole part is judged too.
            None => credential_start(b"", part.as_bytes()),
        };
        is_in_credential = start.is_some();
        has_credential |= is_in_credential;
        parts.push(match start {
            Some(start) => format!("{}{MASK}", part.get(..start).unwrap_or_default()),
            None => part.to_owned(),
        });
    }
    has_credential.then(|| parts.join(","))
}

/// Whether a key or a value that an operator has typed has a credential that is not masked.
pub fn has_unmasked_credential(text: &str) -> bool {
    // An id looks random, but is no credential, so it is removed first.
    let without_id = id_in(text.as_bytes());
    let text = without_id.as_ref().map_or(text, |(rest, _)| rest);
    // The padding of Base64 would make the value pass for a name.
    let is_padded = text.ends_with('=') && credential_start(b"", text.as_bytes()).is_some();
    is_padded || masked_text(text, |_| true).is_some_and(|masked| masked != text)
}

/// Masks a key's stored text, and appends its id. Returns `None` if the text has no credential.
/// With `is_secret`, the key's only entry is judged as if it were named like a credential.
pub fn masked_key(text: &str, key: Key, rule: Option<&Rule>, is_secret: bool) -> Option<String> {
    // The text may already end in the key's id, which would otherwise pass for a credential.
    let without_id = id_in(text.as_bytes()).filter(|(_, id)| *id == key);
    let text = without_id.as_ref().map_or(text, |(rest, _)| rest);
    let masked = if is_secret {
        let (name, value) = text.split_once('=')?;
        // Even under such a name, an address or a hashed value is no credential.
        credential_start(b"secret", value.as_bytes())?;
        format!("{name}={MASK}")
    } else {
        let parts = rule.map_or(&[][..], |rule| &rule.descriptors);
        masked_text(text, |name| {
            parts.iter().any(|part| part.key == name.as_bytes())
        })?
    };
    Some(format!("{masked}#{}", Id(key)))
}

/// Masks the words that are shaped like credentials in prose about a rule. Where the rule itself is
/// at hand, [`masked_rule`] is more exact.
pub fn masked_description(text: &str) -> String {
    const SEPARATORS: [char; 12] = [' ', ',', ';', '=', '|', '"', '(', ')', '[', ']', '{', '}'];
    let mut masked = String::new();
    for part in text.split_inclusive(SEPARATORS) {
        let word = part.trim_end_matches(SEPARATORS).trim_end_matches(':');
        match credential_start(b"", word.as_bytes()) {
            Some(start) => {
                masked += word.get(..start).unwrap_or_default();
                masked += MASK;
                masked += &part[word.len()..];
            }
            None => masked += part,
        }
    }
    masked
}

/// Masks the random words of a message that quotes a list, a URL or a request. The paths of files
/// stay whole.
pub fn masked_message(message: &str) -> String {
    let mut masked = String::new();
    for chunk in message.split_inclusive(' ') {
        if chunk.starts_with(['/', '.']) {
            masked += chunk;
            continue;
        }
        for part in chunk.split_inclusive(|c| !is_in_word(c)) {
            let word = part.trim_end_matches(|c| !is_in_word(c));
            masked += if looks_random(word.as_bytes()) {
                MASK
            } else {
                word
            };
            masked += &part[word.len()..];
        }
    }
    masked
}

/// A key's text, and how to mask it.
#[derive(Clone, Copy, Debug)]
pub struct Name {
    /// The text, not masked yet. Its values are already hashed under `Disclosure::Hashed`.
    pub text: Text,
    /// The setting.
    pub disclosure: Disclosure,
    /// Whether its only entry holds a credential, although the entry's name does not say so. In
    /// nginx, for example, the value can come from a variable such as `$http_authorization`.
    pub is_secret: bool,
}

impl Name {
    /// The text that an event shows. It ends in the key's id if it is masked or cut short.
    pub(crate) fn shown(&self, key: Key, rule: &Rule) -> String {
        let masked = match self.disclosure {
            Disclosure::Masked => masked_key(&self.text, key, Some(rule), self.is_secret),
            Disclosure::Shown | Disclosure::Hashed => None,
        };
        masked.unwrap_or_else(|| unambiguous(&self.text, key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "example_0000aaaa1111bbbb2222";

    #[test]
    fn a_stored_text_keeps_all_but_its_credentials() {
        let masked = |text: &str| masked_text(text, |name| ["user", "cookie"].contains(&name));
        for (text, expected) in [
            ("user=ann,cookie=a", "user=ann,cookie=***"),
            ("cookie=a=1,b=2,user=ann", "cookie=***,user=ann"),
            ("user=a,0000aaaa1111bbbb2222==", "user=a,***"),
            ("path=/é/0000aaaa1111bbbb2222/b", "path=/é/***"),
            ("path=/a?page=2&token=b", "path=/a?page=2&token=***"),
            ("user=ab/0000aaaa1111bbbb2222", "user=***"),
        ] {
            assert_eq!(masked(text).as_deref(), Some(expected));
        }
        assert_eq!(masked("user=ann,b,cookie=#0123456789abcdef"), None);
    }

    #[test]
    fn a_typed_key_has_a_credential_unless_that_is_masked() {
        let id = Id(Key::new(3, 4));
        for text in [SECRET, "user=ann,token=a", "dXNlcjpwYXNzd29yZDEyMw=="] {
            assert!(has_unmasked_credential(text), "{text}");
        }
        for text in [
            "ann",
            "key=2001:db8::1",
            &format!("token=***#{id}"),
            &format!("id=#{id}"),
        ] {
            assert!(!has_unmasked_credential(text), "{text}");
        }
    }

    #[test]
    fn prose_loses_what_is_shaped_like_a_credential() {
        let text = format!("tiers {{{SECRET}: 1r/s}} -> [{SECRET}, /a/{SECRET}] auth=none");
        let expected = "tiers {***: 1r/s} -> [***, /a/***] auth=none";
        assert_eq!(masked_description(&text), expected);
    }

    #[test]
    fn a_message_loses_its_random_words_but_not_its_file() {
        let message = format!("/{SECRET}.csv:1: \"{SECRET}\" of https://a/{SECRET}/é is no tier");
        let expected = format!("/{SECRET}.csv:1: \"***\" of https://a/***/é is no tier");
        assert_eq!(masked_message(&message), expected);
    }

    #[test]
    fn a_key_s_own_id_is_no_credential() {
        let key = Key::new(3, 4);
        let id = Id(key);
        assert_eq!(
            masked_key(&format!("user=ann#{id}"), key, None, false),
            None
        );
        assert_eq!(masked_key(&format!("id=#{id}"), key, None, false), None);
        let masked = format!("token=***#{id}");
        assert_eq!(
            masked_key("token=a", key, None, false),
            Some(masked.clone())
        );
        assert_eq!(masked_key(&masked, key, None, false), Some(masked));
    }

    #[test]
    fn a_variable_s_name_masks_any_value_but_an_address() {
        assert!(has_credential_variable(
            "${http_authorization}:$remote_user"
        ));
        assert!(!has_credential_variable("token:$host-auth"));
        let key = Key::new(3, 4);
        let masked = masked_key("key=a,b", key, None, true);
        assert_eq!(masked, Some(format!("key=***#{}", Id(key))));
        assert_eq!(masked_key("key=192.0.2.1", key, None, true), None);
    }

    #[test]
    fn labels_tell_random_credentials_apart_but_not_passwords() {
        let text = |disclosure: Disclosure, name: &str, value: &str| {
            let entries = [
                (&b"plan"[..], &b"pro"[..]),
                (name.as_bytes(), value.as_bytes()),
            ];
            label(&disclosure.formatter(), entries.into_iter()).0
        };
        for (name, value, expected) in [
            // The start of what `sha256sum` prints.
            ("k", SECRET, "plan=pro,k=***b46ad696"),
            ("token", "1234", "plan=pro,token=***"),
            ("path", "/a?token=1234", "plan=pro,path=/a?token=***"),
            (
                "path",
                &format!("/a/{SECRET}"),
                "plan=pro,path=/a/***b46ad696",
            ),
            ("k", "Basic YW5uOmNvcnJlY3QgaG9yc2U=", "plan=pro,k=***"),
            ("password", SECRET, "plan=pro,password=***"),
            ("user", "ann", "plan=pro,user=ann"),
        ] {
            assert_eq!(&*text(Disclosure::Masked, name, value), expected);
        }
        assert!(text(Disclosure::Shown, "k", SECRET).ends_with(SECRET));
        assert!(text(Disclosure::Hashed, "k", SECRET).contains(",k=#"));
    }

    #[test]
    fn long_entries_are_cut_after_masking() {
        let path = format!("/{}{SECRET}", "a/".repeat(200));
        let entries = [(&b"path"[..], path.as_bytes()); 9];
        let (text, is_masked) = logged_key(&Formatter::new(true), &entries);
        assert!(is_masked && text.ends_with("...") && !text.contains("0000"));
    }
}

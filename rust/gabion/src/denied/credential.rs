//! Recognises keys that are named or shaped like credentials. spec: ban-11, ban-15
//!
//! A wrong yes only hides a key's text, so doubt counts as yes.

/// Parts of an attribute's name.
const NAMES: [&str; 13] = [
    "_key",
    "-key",
    "apikey",
    "auth",
    "bearer",
    "cookie",
    "credential",
    "jwt",
    "passw",
    "secret",
    "sess",
    "signature",
    "token",
];
/// The starts of an `Authorization` header.
const SCHEMES: [&str; 5] = ["basic ", "bearer ", "digest ", "token ", "apikey "];
/// Random text of this length is too long to guess.
const RANDOM_CHARS_MIN: usize = 16;
/// Envoy's name for a fixed value, and the unit of a language model's budget.
const HARMLESS: [&str; 2] = ["generic_key", "tokens"];

/// Takes a text of the form `name=value,name=value`. Does not allocate.
pub(super) fn may_be_credential(text: &str) -> bool {
    text.split(',').any(|entry| {
        let (name, value) = entry.split_once('=').unwrap_or(("", entry));
        credential_start(name.as_bytes(), value.as_bytes()).is_some()
    })
}

/// Where the credential in a value starts, if it has one. That is 0 unless the value is a path.
pub(crate) fn credential_start(name: &[u8], value: &[u8]) -> Option<usize> {
    if is_hashed(value) {
        return None;
    }
    if is_credential_name(name) || SCHEMES.iter().any(|scheme| contains(value, scheme)) {
        return Some(0);
    }
    let random = random_word_start(value);
    if !value.starts_with(b"/") {
        return random.and(Some(0));
    }
    random.into_iter().chain(parameter_start(value)).min()
}

/// Whether a person may have chosen it.
pub(crate) fn is_password(name: &[u8], value: &[u8]) -> bool {
    contains(name, "passw") || contains(value, "passw") || contains(value, "basic ")
}

pub(crate) fn is_credential_name(name: &[u8]) -> bool {
    let is_harmless = HARMLESS.iter().any(|own| own.as_bytes() == name);
    !is_harmless && NAMES.iter().any(|part| contains(name, part))
}

/// The start of the first value in a query string that is named like a credential.
fn parameter_start(target: &[u8]) -> Option<usize> {
    let mut start = target.iter().position(|byte| *byte == b'?')? + 1;
    for parameter in target[start..].split(|byte| *byte == b'&') {
        let name_len = parameter.iter().position(|byte| *byte == b'=');
        if let Some(len) = name_len.filter(|len| is_credential_name(&parameter[..*len])) {
            return Some(start + len + 1);
        }
        start += parameter.len() + 1;
    }
    None
}

fn random_word_start(value: &[u8]) -> Option<usize> {
    let mut start = 0;
    for word in value.split(|byte| !byte.is_ascii_alphanumeric() && !b"_-+".contains(byte)) {
        if looks_random(word) {
            return Some(start);
        }
        start += word.len() + 1;
    }
    None
}

fn contains(text: &[u8], part: &str) -> bool {
    let mut windows = text.windows(part.len());
    windows.any(|window| window.eq_ignore_ascii_case(part.as_bytes()))
}

/// Whether it is long, and more than words in lower case.
fn looks_random(word: &[u8]) -> bool {
    word.len() >= RANDOM_CHARS_MIN
        && word
            .iter()
            .any(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
}

/// Whether it is what `observe.values: hashed` shows for a value.
fn is_hashed(value: &[u8]) -> bool {
    let is_hex = |digits: &[u8]| digits.len() == 16 && digits.iter().all(u8::is_ascii_hexdigit);
    value.strip_prefix(b"#").is_some_and(is_hex)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_told_from_addresses_names_and_paths() {
        for text in [
            "http_authorization=a",
            "plan=pro,X-Api-Key=a",
            "cookie_PHPSESSID=a",
            "k=Bearer a",
            "k=example_0000aaaa1111bbbb2222",
            "k=123e4567-e89b-12d3-a456-426614174000",
            "k=eyJhbGciOiJIUzI1NiJ9.e30.c2ln",
            "k=dGhpcyBpcyBhIHNlY3JldA/dGhpcw==",
            "path=/reset?t=9f86d081884c7d659a2feaa0c55ad015",
        ] {
            assert!(may_be_credential(text), "{text}");
        }
        for text in [
            "remote_address=2001:db8:85a3:8d3:1319:8a2e:370:7348",
            "key=203.0.113.200",
            "account=ann.smith@example.com,path=/api/v4/projects/12/merge_requests",
            "generic_key=slow-path-of-the-shop",
            "token=#0123456789abcdef",
        ] {
            assert!(!may_be_credential(text), "{text}");
        }
    }
}

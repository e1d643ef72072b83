//! Recognises rate-limit keys that are named or shaped like credentials. spec: ban-15
//!
//! Such keys are masked in logs and pages. And if the counter secret follows from the cluster id,
//! so that anyone could derive it, a member does not send their text to its peers. A false positive
//! only hides a key's text, so a doubtful value counts as a credential.
//!
//! A value may be a credential if:
//!
//! - Its attribute's name contains a word such as `auth`, `token`, `cookie` or `_key`, unless the
//!   name ends in `_type`, `_user`, `author` or `authority`.
//! - It has an authentication scheme, is Base64, or has a word of 16 characters with a digit or a
//!   capital. A word that dashes or underscores split into short words and numbers, such as
//!   `gpt-4o-mini-2024-07-18`, does not count.
//! - It is a path or a URL with a login, or with a query parameter named `key` or like such an
//!   attribute.
//!
//! An IP address or network never counts, and neither does a value that is hashed already.
// defines: ban-11

use std::net::IpAddr;

/// Parts of an attribute's name.
const NAMES: [&str; 12] = [
    "_key",
    "-key",
    "apikey",
    "auth",
    "bearer",
    "cookie",
    "credential",
    "jwt",
    "secret",
    "sess",
    "signature",
    "token",
];
/// The starts of an `Authorization` header.
const SCHEMES: [&str; 5] = ["basic ", "bearer ", "digest ", "token ", "apikey "];
/// Random text of this length is too long to guess.
const RANDOM_CHARS_MIN: usize = 16;
/// Names that contain one of `NAMES` but are no credentials: Envoy's name for a fixed value, and
/// the unit of a language model's budget.
const HARMLESS: [&str; 2] = ["generic_key", "tokens"];
/// The ends of names that describe a credential or its owner, or only contain `auth`.
const HARMLESS_ENDS: [&str; 6] = ["_type", "-type", "_user", "-user", "author", "authority"];
/// The longest word of a name such as `acme-production-eu-west-1`.
const WORD_CHARS_MAX: usize = 14;
/// The same for a number, such as a date.
const NUMBER_CHARS_MAX: usize = 8;
/// The same for a mix, such as `v2` or `256gb`.
const MIXED_CHARS_MAX: usize = 5;

/// Whether any value in a text of the form `name=value,name=value` may be a credential. Does not
/// allocate.
pub fn may_be_credential(text: &str) -> bool {
    text.split(',').any(|entry| {
        // A part without `=` is judged as a value without a name.
        let (name, value) = entry.split_once('=').unwrap_or(("", entry));
        credential_start(name.as_bytes(), value.as_bytes()).is_some()
    })
}

/// Where the credential in a value starts, if it has one. That is 0 unless the value is a path,
/// whose harmless beginning can still be shown.
pub fn credential_start(name: &[u8], value: &[u8]) -> Option<usize> {
    if is_hashed(value) || is_address(value) {
        return None;
    }
    // Every scheme ends in a space, which few values have.
    let has_scheme = value.contains(&b' ') && SCHEMES.iter().any(|scheme| contains(value, scheme));
    if has_scheme || !name.is_empty() && is_credential_name(name) {
        return Some(0);
    }
    let starts = [
        random_start(value),
        parameter_start(value),
        cut_start(value),
    ];
    let start = starts.into_iter().flatten().min();
    if value.starts_with(b"/") && !is_base64(value) {
        start
    } else if start.is_some() || is_base64(value) || has_login(value) {
        Some(0)
    } else {
        None
    }
}

/// Whether a value is an IP address or a network. It is never a credential, even under a name such
/// as `$limit_key`, which nginx's recipes use for it.
fn is_address(value: &[u8]) -> bool {
    if value.starts_with(b"/") {
        return false;
    }
    let text = str::from_utf8(value).unwrap_or_default();
    let address = match text.split_once('/') {
        Some((network, length)) if length.parse::<u8>().is_ok() => network,
        _ => text,
    };
    address.parse::<IpAddr>().is_ok()
}

/// Whether it is a URL with `USER:PASSWORD@`.
fn has_login(value: &[u8]) -> bool {
    let mut parts = value.split(|byte| *byte == b'/');
    // The parts of `https://host/` are `https:`, an empty one, and the host.
    let (Some([.., b':']), Some([]), Some(authority)) = (parts.next(), parts.next(), parts.next())
    else {
        return false;
    };
    authority.contains(&b'@')
}

/// Whether a value looks like random Base64. Slashes and percent signs can cut that into words that
/// are too short for `looks_random`. A value that starts with a slash may be a path, so it counts
/// only with padding or a plus sign.
fn is_base64(value: &[u8]) -> bool {
    if value.len() <= RANDOM_CHARS_MIN {
        return false;
    }
    let is_marked = value.ends_with(b"=") || value.contains(&b'+');
    let has_digit = !value.starts_with(b"/") && value.iter().any(u8::is_ascii_digit);
    (is_marked || has_digit)
        && value
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"+/=%".contains(byte))
        && value.iter().any(u8::is_ascii_uppercase)
}

/// Whether a credential may be a password. A person chooses that, so it can be guessed, and even a
/// hash of it must not be shown.
pub(crate) fn is_password(name: &[u8], value: &[u8]) -> bool {
    let has_password = contains(value, "passw") || contains(value, "basic ") || has_login(value);
    has_password || is_password_name(name)
}

/// Short names count only as the last word, so that `arg_pass` does and `bypass` does not.
fn is_password_name(name: &[u8]) -> bool {
    let last = name.rsplit(|byte| b"_-".contains(byte)).next();
    let is_short =
        |word: &[u8]| word.eq_ignore_ascii_case(b"pass") || word.eq_ignore_ascii_case(b"pw");
    contains(name, "passw") || contains(name, "pwd") || last.is_some_and(is_short)
}

pub(crate) fn is_credential_name(name: &[u8]) -> bool {
    let is_harmless = HARMLESS.iter().any(|harmless| harmless.as_bytes() == name);
    let has_harmless_end = HARMLESS_ENDS
        .iter()
        .any(|end| name.ends_with(end.as_bytes()));
    let is_named = is_password_name(name) || NAMES.iter().any(|part| contains(name, part));
    !is_harmless && !has_harmless_end && is_named
}

/// The start of the first value that is named like a credential, in a URL's query string or in a
/// bare one.
fn parameter_start(target: &[u8]) -> Option<usize> {
    if !target.contains(&b'=') {
        return None;
    }
    let mut start = match target.iter().position(|byte| *byte == b'?') {
        Some(mark) => mark + 1,
        None => 0,
    };
    for parameter in target[start..].split(|byte| *byte == b'&') {
        if let Some(len) = parameter.iter().position(|byte| *byte == b'=') {
            let name = &parameter[..len];
            if name.eq_ignore_ascii_case(b"key") || is_credential_name(name) {
                return Some(start + len + 1);
            }
        }
        start += parameter.len() + 1;
    }
    None
}

/// Whether a character can be part of a word that [`looks_random`].
pub(crate) fn is_in_word(c: char) -> bool {
    matches!(c, 'a'..='z' | 'A'..='Z' | '0'..='9' | '_' | '-' | '+')
}

/// The start of the first word that looks random.
fn random_start(value: &[u8]) -> Option<usize> {
    if value.len() < RANDOM_CHARS_MIN {
        return None;
    }
    let mut start = 0;
    for word in value.split(|byte| !is_in_word(char::from(*byte))) {
        if looks_random(word) {
            return Some(start);
        }
        start += word.len() + 1;
    }
    None
}

/// For a text that was truncated with `...`, the start of its last word, if that could be the
/// beginning of a random word. The rest of the word is gone, so its length proves nothing.
fn cut_start(value: &[u8]) -> Option<usize> {
    let kept = value.strip_suffix(b"...")?;
    let word = kept.rsplit(|byte| !is_in_word(char::from(*byte))).next()?;
    // It has a letter, and something other than lower-case letters.
    let is_mixed =
        word.iter().any(u8::is_ascii_alphabetic) && !word.iter().all(u8::is_ascii_lowercase);
    let is_suspect = is_mixed && word.len() > MIXED_CHARS_MAX && !is_readable(word);
    is_suspect.then_some(kept.len() - word.len())
}

/// Whether `text` has `part`, which is in lower case, in any letter case.
fn contains(mut text: &[u8], part: &str) -> bool {
    let part = part.as_bytes();
    while let Some(start) = text.get(..part.len()) {
        // Setting this bit lowers a letter, so the test rules out most places at once.
        if start[0] | 0x20 == part[0] | 0x20 && start.eq_ignore_ascii_case(part) {
            return true;
        }
        text = &text[1..];
    }
    false
}

/// Whether it has a word that nobody can guess. A hash of such a value can be shown, to tell
/// credentials apart.
pub(crate) fn has_random_word(value: &[u8]) -> bool {
    random_start(value).is_some() || is_base64(value)
}

/// Whether it consists of short words and numbers, as `gpt-4o-mini-2024-07-18` does.
fn is_readable(name: &[u8]) -> bool {
    let mut has_word = false;
    for part in name.split(|byte| b"-_".contains(byte)) {
        let is_word = match part {
            [first, rest @ ..] => {
                first.is_ascii_alphabetic() && rest.iter().all(u8::is_ascii_lowercase)
            }
            [] => false,
        };
        let longest = if is_word {
            WORD_CHARS_MAX
        } else if part.iter().all(u8::is_ascii_digit) {
            NUMBER_CHARS_MAX
        } else if part.iter().any(u8::is_ascii_uppercase) {
            2 // as in `8B`
        } else {
            MIXED_CHARS_MAX
        };
        if part.len() > longest {
            return false;
        }
        // Short groups alone could be a random code, so one real word is required.
        has_word |= is_word && part.len() > 2;
    }
    has_word
}

/// Whether a word is long, has a digit or a capital, and is not a readable name.
pub(crate) fn looks_random(word: &[u8]) -> bool {
    word.len() >= RANDOM_CHARS_MIN
        && word
            .iter()
            .any(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
        && !is_readable(word)
}

/// Whether it is what `observe.values: hashed` shows for a value.
fn is_hashed(value: &[u8]) -> bool {
    match value {
        [b'#', digits @ ..] => digits.len() == 16 && digits.iter().all(u8::is_ascii_hexdigit),
        _ => false,
    }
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
            "k=Xk29fLq0Zt8...",
            "k=example_0000aaaa1111bbbb2222",
            "k=123e4567-e89b-12d3-a456-426614174000",
            "k=eyJhbGciOiJIUzI1NiJ9.e30.c2ln",
            "k=dGhpcyBpcyBhIHNlY3JldA/dGhpcw==",
            "k=QteEnQMecV/ReZfj+oeMMw==",
            "k=/teEnQMecV/ReZfjXoeMMw==",
            "k=QteEnQMecV%2FReZfj%2BoeMMw%3D%3D",
            "k=example_live_abcdefghijklmnop1234",
            "k=ABCD-EFGH-1234-WXYZ",
            "url=https://a.example/b?token=c",
            "url=redis://ann:b@localhost/",
            "path=/a?key=b",
            "path=/a?pw=b",
            "arg_pass=b",
            "args=page=2&password=b",
            "path=/reset?t=9f86d081884c7d659a2feaa0c55ad015",
        ] {
            assert!(may_be_credential(text), "{text}");
        }
        for text in [
            "remote_address=2001:db8:85a3:8d3:1319:8a2e:370:7348",
            "key=203.0.113.200",
            "bypass=1,path=/a?compass=n",
            "path=/shoes/running-2024...",
            "account=ann.smith@example.com,path=/api/v4/projects/12/merge_requests",
            "generic_key=slow-path-of-the-shop",
            "model=claude-3-5-sonnet-20241022,host=checkout-service-v2-canary.example.com",
            "model=gpt-4o-mini-2024-07-18,tenant=acme-production-eu-west-1",
            "model=meta-llama/Llama-3.1-8B-Instruct,path=/v2/iphone-15-pro-max-256gb",
            "author=ann,auth_user=ann,token_type=input,authority=a.example",
            "path=/api/v1/Users/Groups/12,url=https://a.example/@ann",
            "limit_key=192.0.2.1,no_session=2001:db8::/64",
            "token=#0123456789abcdef",
        ] {
            assert!(!may_be_credential(text), "{text}");
        }
    }
}

//! Encrypts the text of a denied key under the counter secret, so that an eavesdropper on gossip
//! cannot read it. The counter key is the nonce, and the tag follows the ciphertext. spec: ban-9,
//! ban-11

use aes_gcm_siv::aead::AeadInOut as _;
use aes_gcm_siv::{Aes128GcmSiv, KeyInit as _};
use arrayvec::ArrayVec;
use gabion_rule::denied::SEALED_BYTES_MAX;
use gabion_rule::secret::{self, UNSENT};
use gabion_rule::{Key, KeyHasher};
use hkdf::Hkdf;
use sha2::Sha256;

use super::credential::may_be_credential;
use crate::sampling::text::{is_unprintable, name};

const TAG_BYTES: usize = 16;
/// What the fixed room for a sealed text leaves after the tag and the prefix.
const TEXT_BYTES_MAX: usize = SEALED_BYTES_MAX - TAG_BYTES - UNSENT.len();

type Sealed = ArrayVec<u8, SEALED_BYTES_MAX>;

/// Derives the cipher from the counter secret. One counter key can have several texts, so a nonce
/// can repeat, which GCM-SIV tolerates.
fn cipher(hasher: &KeyHasher) -> Option<Aes128GcmSiv> {
    let mut key = [0; 16];
    let derivation = Hkdf::<Sha256>::new(None, secret::bytes(hasher));
    derivation
        .expand(b"gabion denied key text 1", &mut key)
        .ok()?;
    Some(Aes128GcmSiv::new(&key.into()))
}

/// Seals a text, which is shortened to fit. Does not allocate.
///
/// If no secret is configured, anyone could decrypt the text. A possible credential then gets the
/// prefix [`UNSENT`], which tells gossip to keep it on this member.
pub fn seal(hasher: &KeyHasher, key: Key, text: &str) -> Option<Sealed> {
    let mut sealed = Sealed::new();
    if secret::is_public(hasher) && may_be_credential(text) {
        sealed.try_extend_from_slice(UNSENT).ok()?;
    }
    let start = sealed.len();
    sealed.extend(name::<TEXT_BYTES_MAX>(text).bytes());
    let nonce = key.to_bytes().into();
    let tag = cipher(hasher)?.encrypt_inout_detached(&nonce, b"", (&mut sealed[start..]).into());
    sealed.extend(tag.ok()?);
    Some(sealed)
}

/// The inverse of [`seal`]; `None` for anything else.
///
/// A text with an unprintable character is refused too. Members escape those before they seal, and
/// such a text could forge a line in the log or on a terminal.
pub fn unseal(hasher: &KeyHasher, key: Key, sealed: &[u8]) -> Option<String> {
    let encrypted = sealed.strip_prefix(UNSENT).unwrap_or(sealed);
    let text = decrypt(hasher, key, encrypted)?;
    String::from_utf8(text)
        .ok()
        .filter(|text| !text.contains(is_unprintable))
}

/// Encrypts other data that members exchange, such as the reason for a ban. Unlike `seal`, it never
/// shortens the bytes or adds a prefix. `key` is the nonce.
pub fn encrypt(hasher: &KeyHasher, key: Key, bytes: &[u8]) -> Option<Vec<u8>> {
    let mut sealed = bytes.to_vec();
    let nonce = key.to_bytes().into();
    let tag = cipher(hasher)?.encrypt_inout_detached(&nonce, b"", sealed.as_mut_slice().into());
    sealed.extend(tag.ok()?);
    Some(sealed)
}

/// The inverse of [`encrypt`].
pub fn decrypt(hasher: &KeyHasher, key: Key, sealed: &[u8]) -> Option<Vec<u8>> {
    let (text, tag) = sealed.split_last_chunk::<TAG_BYTES>()?;
    let mut text = text.to_vec();
    let nonce = key.to_bytes().into();
    cipher(hasher)?
        .decrypt_inout_detached(&nonce, b"", text.as_mut_slice().into(), tag.into())
        .ok()?;
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key { a: 3, b: 4 };

    fn from_hex(text: &str) -> Vec<u8> {
        let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
        (0..text.len()).step_by(2).map(byte).collect()
    }

    #[test]
    fn a_sealed_text_opens_only_whole_and_under_its_secret_and_key() {
        let [ours, theirs] = [1, 2].map(|byte| KeyHasher::new([byte; 16]));
        let text = "k=secret".repeat(13);
        let sealed = seal(&ours, KEY, &text).unwrap();
        assert_eq!(unseal(&ours, KEY, &sealed), Some(text));
        assert_eq!(unseal(&theirs, KEY, &sealed), None);
        assert_eq!(unseal(&ours, Key::new(3, 5), &sealed), None);
        assert!((0..sealed.len()).all(|len| unseal(&ours, KEY, &sealed[..len]).is_none()));
        let escape = seal(&ours, KEY, "k=\x1b[2J").unwrap();
        assert_eq!(unseal(&ours, KEY, &escape), None);
        let long = seal(&ours, KEY, &"é".repeat(60)).unwrap();
        assert_eq!(unseal(&ours, KEY, &long), Some("é".repeat(51) + "..."));
    }

    /// The text was sealed in Python, with `cryptography`.
    #[test]
    fn a_sealed_text_equals_that_of_another_implementation() {
        let hasher = KeyHasher::new([1; 16]);
        let standard = from_hex("a159ee824dadbcfa61653140d897696f72a3974590789d4d");
        assert_eq!(seal(&hasher, KEY, "user=ann").unwrap()[..], standard);
    }

    #[test]
    fn a_credential_stays_on_its_member_unless_the_secret_is_configured() {
        let public = KeyHasher::derived_from_cluster("gabion");
        for (hasher, text, is_kept) in [
            (&public, "api_key=a", true),
            (&public, "user=a", false),
            (&KeyHasher::new([1; 16]), "api_key=a", false),
        ] {
            let sealed = seal(hasher, KEY, text).unwrap();
            assert_eq!(sealed.starts_with(UNSENT), is_kept, "{text}");
            assert_eq!(unseal(hasher, KEY, &sealed).as_deref(), Some(text));
        }
    }
}

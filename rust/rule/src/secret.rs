//! Gives other crates the counter secret, from which they derive further keys, such as the one that
//! encrypts the text of denied keys. [`KeyHasher`] itself never exposes the secret.

use crate::key::KeyHasher;

/// The secret itself.
pub fn bytes(hasher: &KeyHasher) -> &[u8; 16] {
    &hasher.secret
}

/// Whether anyone can compute the secret, since it is derived from the cluster id.
pub fn is_public(hasher: &KeyHasher) -> bool {
    hasher.is_public
}

/// Starts the encrypted text of a denied key that must not be sent to peers, because it may be a
/// credential and the secret is public.
// spec: ban-11
pub const UNSENT: &[u8] = b"\0kept";

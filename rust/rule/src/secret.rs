//! Gives other crates the counter secret, from which they derive further keys, such as the one that
//! encrypts the text of denied keys. [`KeyHasher`] itself never exposes the secret.
//!
//! The *counter secret* is the key under which all members of a cluster hash a request's values
//! into counter keys.

use crate::key::KeyHasher;

/// The secret itself.
pub fn bytes(hasher: &KeyHasher) -> &[u8; 16] {
    &hasher.secret
}

/// Whether anyone can compute the secret, since it is derived from the cluster id.
pub fn is_public(hasher: &KeyHasher) -> bool {
    hasher.is_public
}

/// A prefix that marks the encrypted text of a denied key as not to be sent to peers.
///
/// It is used if the text may be a credential and the secret is public, since anyone could then
/// decrypt the text.
// spec: ban-11
pub const UNSENT: &[u8] = b"\0kept";

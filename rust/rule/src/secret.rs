//! The counter secret, for deriving other keys from it.

use crate::key::KeyHasher;

/// The secret itself.
pub fn bytes(hasher: &KeyHasher) -> &[u8; 16] {
    &hasher.secret
}

/// Whether anyone can compute it, since it follows from the cluster id.
pub fn is_public(hasher: &KeyHasher) -> bool {
    hasher.is_public
}

/// Starts the sealed text of a denied key that stays on its member. spec: ban-11
pub const UNSENT: &[u8] = b"\0kept";

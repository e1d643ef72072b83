//! Shortens the values of Prometheus labels to a bounded length. Cutting names alone could give two
//! series the same labels, so a shortened name ends in a hash of the whole name.

use gabion_observe::sampling::text::{FNV_START, fnv1a};

/// The maximum length of a label value, in bytes.
const LABEL_BYTES: usize = 64;

/// Returns `name` as a label value. A long name is truncated and ends in a hash of the whole.
pub fn label(name: &str) -> String {
    if name.len() <= LABEL_BYTES {
        return name.to_owned();
    }
    truncate(name, fnv1a(FNV_START, name.as_bytes()))
}

/// Like [`label`], for descriptor values. `hash` must cover all the values.
pub(crate) fn values_label(text: &str, hash: u64) -> String {
    if text.len() <= LABEL_BYTES {
        return text.to_owned();
    }
    truncate(text, hash)
}

fn truncate(name: &str, hash: u64) -> String {
    // This leaves room for `~` and 16 hexadecimal digits.
    let mut end = LABEL_BYTES - 17;
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}~{hash:016x}", &name[..end])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_truncated_and_stay_distinct() {
        assert_eq!(label("short"), "short");
        let a = "ü".repeat(100) + "a";
        let b = "ü".repeat(100) + "b";
        assert!(label(&a).len() <= LABEL_BYTES && label(&a).starts_with("üüü"));
        assert_ne!(label(&a), label(&b));
        assert_eq!(
            fnv1a(FNV_START, b"foobar"),
            0x8594_4171_f739_67e8,
            "FNV-1a's published example"
        );
    }
}

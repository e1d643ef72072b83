//! Recognises a table that writes each network in two columns, such as `start_ip,end_ip`.
//!
//! The fields alone cannot show that: two addresses may be a source and a destination, and 24 may
//! be a number of hours. So the columns' names decide.

use super::addresses;
use super::names::is_any;
use super::rows::Row;

const FIRST_WORDS: [&str; 4] = ["first", "start", "begin", "from"];
const LAST_WORDS: [&str; 4] = ["last", "end", "stop", "to"];
const MASK_WORDS: [&str; 5] = ["mask", "netmask", "bits", "cidr", "prefix"];
/// The words of a name such as `subnet_len`. Beside any other word, as in `ban_length`, they do not
/// mean a prefix length.
const LENGTH_WORDS: [&str; 5] = ["length", "len", "net", "network", "subnet"];

/// What the column after the keys adds to an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// The key is the first address of a range, and this column has the last.
    LastAddress,
    /// A netmask or a prefix length.
    Mask,
}

impl Extent {
    /// What the column after column `key` adds, if anything. `first_row` is the row below `header`.
    pub(super) fn after(key: usize, header: &Row, first_row: &Row) -> Option<Extent> {
        let key_name = header.get(key);
        let name = header.get(key + 1);
        let field = first_row.get(key + 1);
        // A word that the two names share, such as `ip`, says nothing about the second column.
        let is_shared = |word: &[u8]| words_of(key_name).any(|own| own.eq_ignore_ascii_case(word));
        let has_only =
            |words: &[&str]| words_of(name).all(|word| is_any(word, words) || is_shared(word));
        // Under `end_ip` or `prefix_length`, a field that does not fit is a mistake, which its row
        // reports. Under `end_date`, `path_prefix` or `length`, such a field is a value.
        if are_ends(key_name, name) {
            let fits = field.is_empty() || addresses::is_network(field);
            return (fits || has_only(&LAST_WORDS)).then_some(Extent::LastAddress);
        }
        let fits = field.is_empty() || addresses::can_be_mask(first_row.get(key), field);
        let is_mask = if has_any(name, &MASK_WORDS) {
            fits || has_only(&[MASK_WORDS, LENGTH_WORDS].concat())
        } else {
            fits && has_any(name, &["length", "len"]) && has_only(&LENGTH_WORDS)
        };
        is_mask.then_some(Extent::Mask)
    }
}

/// Whether two columns are named like the first and the last address of a range.
pub(super) fn are_ends(first: &[u8], last: &[u8]) -> bool {
    has_any(first, &FIRST_WORDS) && has_any(last, &LAST_WORDS)
}

fn words_of(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let parts = name.split(|byte| !byte.is_ascii_alphanumeric());
    parts.filter(|part| !part.is_empty())
}

/// Whether a name has one of these words as a part, as `start_ip` has `start`.
fn has_any(name: &[u8], words: &[&str]) -> bool {
    words_of(name).any(|part| is_any(part, words))
}

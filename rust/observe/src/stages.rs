//! Spreads the buckets of a cache over stages of growing size, so that few entries touch few pages.
//!
//! An entry goes to a later stage only if its buckets in the earlier stages are full. A way that
//! was used never becomes unused again, so a search can end at the first bucket with an unused way.

/// Where the stages start, in 64ths of the buckets. Each is about four times as large as the last.
const STARTS: [usize; 5] = [0, 1, 5, 21, 64];

/// The buckets that can hold the entry with this hash, in a cache of `buckets`.
pub(crate) fn buckets_of(
    hash: u64,
    buckets: usize,
    is_full: impl Fn(usize) -> bool + Clone,
) -> impl Iterator<Item = usize> + Clone {
    // Each stage uses other bits, so that the entries of one full bucket do not meet again.
    let mut stages = STARTS.windows(2).zip((0..).step_by(13));
    let mut previous = None;
    std::iter::from_fn(move || {
        if previous.is_some_and(|bucket| !is_full(bucket)) {
            return None;
        }
        let (bounds, rotation) = stages.next()?;
        let [start, end] = [bounds[0], bounds[1]].map(|part| buckets / 64 * part);
        let offset = hash.rotate_right(rotation) % (end - start) as u64;
        previous = Some(start + usize::try_from(offset).ok()?);
        previous
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The entries of each bucket of eight ways, after these many have each taken the first room.
    fn filled(buckets: usize, entries: u64) -> Vec<usize> {
        let mut counts = vec![0; buckets];
        for entry in 0..entries {
            // The hash of events, which is private to that module.
            let hasher = siphasher::sip128::SipHasher13::new_with_key(b"gabion event id1");
            let hash = hasher.hash(&entry.to_le_bytes()).h1;
            let last = buckets_of(hash, buckets, |bucket| counts[bucket] >= 8).last();
            counts[last.unwrap()] += 1;
        }
        counts
    }

    #[test]
    fn few_entries_stay_in_the_first_stages_and_many_lose_no_room() {
        for (entries, stages) in [(200, 1), (2_000, 2), (10_000, 3)] {
            let counts = filled(8_192, entries);
            let later: usize = counts[8_192 / 64 * STARTS[stages]..].iter().sum();
            assert!(later as u64 <= entries / 100, "{later} of {entries}");
        }
        let counts = filled(8_192, 40_000);
        let displaced: usize = counts.iter().map(|count| count.saturating_sub(8)).sum();
        assert!(displaced < 100, "{displaced}");
    }
}

//! Stores the lapses of each cause in [`RuleNotes`], where usage exports read them. spec: use-14

use std::ops::{Range, RangeInclusive};

use gabion_rule::flag_name;
use gabion_table::Mem as _;

use super::{ROW_WORDS, RuleNotes};

/// The word with the age of a miss plus 1, or 0 once the gossip thread has taken the miss.
const HAS_MISSED: usize = 1;
/// The words with the spans. Each has the first second in its upper half, and the last in its
/// lower.
const SPANS: Range<usize> = 2..ROW_WORDS;

/// The cause of a *lapse*: a span of time whose hits may be missing, as an export must say.
#[derive(Clone, Copy)]
pub enum Lapse<'a> {
    /// A member lacked the whole list of this lookup.
    WithoutList(&'a str),
    /// A member could not save its counts to its state file, and no other member kept running to
    /// hold them.
    Unsaved,
    /// A member ended without saving its hits or handing them over.
    Crash,
}

impl Lapse<'_> {
    /// The id of the cause's row. `flag_name` serves here only to hash a text.
    pub(crate) fn id(self) -> u64 {
        match self {
            Lapse::WithoutList(lookup) => flag_name(&format!("missed by {lookup}")),
            Lapse::Unsaved => flag_name("not saved"),
            Lapse::Crash => flag_name("crashed"),
        }
    }
}

impl RuleNotes {
    /// Notes that a request has found no entry for lack of the whole list, up to `age_s` ago.
    pub fn note_miss(&self, lookup: &str, age_s: u64) {
        self.set(Lapse::WithoutList(lookup).id(), HAS_MISSED, age_s + 1);
    }

    /// The age of any miss that was noted since the last call.
    pub(crate) fn take_miss(&self, lookup: &str) -> Option<u64> {
        let at = self.claim(Lapse::WithoutList(lookup).id())?;
        self.0.swap(at + HAS_MISSED, 0).checked_sub(1)
    }

    /// Stores the spans of one cause. Spans that overlap or adjoin are joined. If there are still
    /// too many, the latest become one span, which can only overstate the lapses.
    pub(crate) fn set_lapses(&self, lapse: Lapse<'_>, mut spans: Vec<RangeInclusive<u64>>) {
        let Some(at) = self.claim(lapse.id()) else {
            return;
        };
        spans.sort_by_key(|span| *span.start());
        spans.dedup_by(|later, earlier| {
            let is_joined = *later.start() <= earlier.end() + 1;
            if is_joined {
                *earlier = *earlier.start()..=*earlier.end().max(later.end());
            }
            is_joined
        });
        // The last word takes all spans that have no word of their own. The writes below leave out
        // whatever follows it.
        if let Some(rest @ [first, ..]) = spans.get(SPANS.len() - 1..) {
            let until_s = rest.iter().map(|span| *span.end()).fold(0, u64::max);
            spans[SPANS.len() - 1] = *first.start()..=until_s;
        }
        let mut words = spans.iter().map(|span| span.start() << 32 | span.end());
        for word in SPANS {
            self.0.swap(at + word, words.next().unwrap_or(0));
        }
    }

    /// The spans of one cause, in seconds since 1970.
    pub fn lapses(&self, lapse: Lapse<'_>) -> Vec<RangeInclusive<u64>> {
        let id = lapse.id();
        let words = SPANS.map(|word| self.get(id, word));
        words
            .filter(|word| *word != 0)
            .map(|word| word >> 32..=word & u64::from(u32::MAX))
            .collect()
    }
}

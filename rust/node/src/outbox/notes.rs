//! Throttles operator warnings to one per kind and subject per minute, in bounded memory. A warning
//! can be raised for every datagram, which would flood the log.

use std::collections::BTreeMap;

use gabion_rule::Monotonic;

use crate::api::Note;
use crate::limits::SECOND;

/// The same note is not repeated within this, nanoseconds.
const NOTE_EVERY_NS: u64 = 60 * SECOND;
/// Most distinct notes tracked. New ones are suppressed until old ones expire.
const NOTES_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// When each note was last reported.
    reported: BTreeMap<Note, Monotonic>,
}

impl Notes {
    /// Whether to report the note now.
    pub(super) fn admit(&mut self, note: Note, now: Monotonic) -> bool {
        if self.reported.len() >= NOTES_MAX {
            self.reported
                .retain(|_, last_at| now.nanos_since(*last_at) < NOTE_EVERY_NS);
        }
        // Skew warnings about one peer are throttled together, whatever the offset.
        let subject = match note {
            Note::ClockSkew { node, .. } => Note::ClockSkew { node, skew_ms: 0 },
            other => other,
        };
        match self.reported.get(&subject) {
            Some(last_at) if now.nanos_since(*last_at) < NOTE_EVERY_NS => false,
            None if self.reported.len() >= NOTES_MAX => false,
            _ => {
                self.reported.insert(subject, now);
                true
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_throttled_in_bounded_memory() {
        let mut n = Notes::default();
        assert!(n.admit(Note::CellsFull, Monotonic::from_nanos(0)));
        assert!(!n.admit(Note::CellsFull, Monotonic::from_nanos(NOTE_EVERY_NS - 1)));
        assert!(n.admit(Note::CellsFull, Monotonic::from_nanos(NOTE_EVERY_NS)));
        for node in 0..1_000 {
            n.admit(
                Note::ClockSkew { node, skew_ms: 5 },
                Monotonic::from_nanos(NOTE_EVERY_NS + 1),
            );
        }
        assert!(n.reported.len() <= NOTES_MAX);
        assert!(!n.admit(
            Note::ClockSkew {
                node: 1,
                skew_ms: 6
            },
            Monotonic::from_nanos(NOTE_EVERY_NS + 2)
        ));
    }
}

//! Replay protection: a sliding window over the sequence numbers received from a peer.
//!
//! A signature shows who wrote a frame, but not that it is new, so the receiver accepts each
//! sequence number once. UDP can reorder frames, so it keeps a bitmap of the latest 128 numbers
//! instead of only the highest.

use crate::body::Ack;
use crate::error::WireError;
use crate::header::Header;
use crate::limits::REPLAY_WINDOW_FRAMES;

/// A sliding set of the newest `WIDTH` (1 to 128) sequence numbers, each accepted at most once.
/// Older numbers are rejected, because they cannot be distinguished from replays. spec: wire-70
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SeqWindow<const WIDTH: u32> {
    largest: u64,
    /// Bit i: `largest - i` was accepted. After 5 and 7 it is `0b101`, and 8 makes it `0b1011`.
    accepted: u128,
}

impl<const WIDTH: u32> Default for SeqWindow<WIDTH> {
    fn default() -> Self {
        Self::new()
    }
}

impl<const WIDTH: u32> SeqWindow<WIDTH> {
    /// The low `WIDTH` bits.
    const MASK: u128 = {
        assert!(WIDTH >= 1 && WIDTH <= 128);
        u128::MAX >> (128 - WIDTH)
    };

    /// An empty window.
    fn new() -> Self {
        SeqWindow {
            largest: 0,
            accepted: 0,
        }
    }

    /// The largest number accepted; 0 before the first.
    fn largest(&self) -> u64 {
        self.largest
    }

    /// Checks whether [`SeqWindow::accept`] would accept `seq`, without recording it.
    ///
    /// # Errors
    /// [`WireError::Replayed`] or [`WireError::TooOld`].
    fn check(&self, seq: u64) -> Result<(), WireError> {
        if self.accepted == 0 || seq > self.largest {
            return Ok(());
        }
        let back = self.largest - seq;
        if back >= u64::from(WIDTH) {
            return Err(WireError::TooOld);
        }
        if (self.accepted >> back) & 1 == 1 {
            return Err(WireError::Replayed);
        }
        Ok(())
    }

    /// Records `seq`, unless it is a duplicate or too old.
    ///
    /// # Errors
    /// [`WireError::Replayed`] or [`WireError::TooOld`]; the window is unchanged.
    fn accept(&mut self, seq: u64) -> Result<(), WireError> {
        self.check(seq)?;
        if self.accepted == 0 {
            self.largest = seq;
            self.accepted = 1;
        } else if seq > self.largest {
            let ahead = seq - self.largest;
            let kept = if ahead < u64::from(WIDTH) {
                (self.accepted << ahead) & Self::MASK
            } else {
                0
            };
            self.accepted = kept | 1;
            self.largest = seq;
        } else {
            self.accepted |= 1 << (self.largest - seq);
        }
        Ok(())
    }

    /// Bit i: `largest - 1 - i` was accepted. Numbers below 1 were never sent and count as
    /// accepted, which keeps acks short at the start of a session. spec: wire-31
    fn taken_before(&self) -> u64 {
        // After 1 and 3, `seen` is 0b10. Only two frames precede 3, so `never_sent` is !0b11.
        let seen = u64::try_from((self.accepted >> 1) & u128::from(u64::MAX)).unwrap_or(u64::MAX);
        let sent_before = self.largest.saturating_sub(1);
        let never_sent = if sent_before >= 64 {
            0
        } else {
            u64::MAX << sent_before
        };
        seen | never_sent
    }
}

/// The replay window for one session of a peer. spec: wire-71
///
/// A session is identified by the peer's incarnation and a number. Frames of any other session are
/// rejected. The caller replaces the window once a new session has echoed the caller's handshake
/// nonce, which a recorded frame cannot do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayWindow {
    incarnation: u64,
    session: u32,
    window: SeqWindow<REPLAY_WINDOW_FRAMES>,
}

impl ReplayWindow {
    /// A fresh window for a session.
    pub fn new(incarnation: u64, session: u32) -> Self {
        ReplayWindow {
            incarnation,
            session,
            window: SeqWindow::new(),
        }
    }

    /// Whether the header has the window's incarnation and session.
    pub fn is_of(&self, header: &Header) -> bool {
        self.incarnation == header.incarnation && self.session == header.session
    }

    /// Records the frame's sequence number. Call it only after the MAC has been verified.
    ///
    /// # Errors
    /// [`WireError::OtherSession`], [`WireError::Replayed`], [`WireError::TooOld`]; nothing
    /// changed.
    pub fn accept(&mut self, header: &Header) -> Result<(), WireError> {
        if !self.is_of(header) {
            return Err(WireError::OtherSession);
        }
        self.window.accept(header.seq)
    }

    /// The ack for the frames accepted so far; `None` before the first frame. `delay_us` is the
    /// time since the frame with the largest number arrived, which the peer takes off its round
    /// trip.
    pub fn ack(&self, delay_us: u32) -> Option<Ack> {
        let largest = self.window.largest();
        if largest == 0 {
            return None;
        }
        Some(Ack {
            largest,
            before: self.window.taken_before(),
            delay_us,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// A reference model: rejects a number that was seen before or is at least `WIDTH` behind.
    fn oracle(accepted: &mut BTreeSet<u64>, width: u64, seq: u64) -> Result<(), WireError> {
        let largest = accepted.last().copied();
        match largest {
            Some(l) if seq <= l && l - seq >= width => Err(WireError::TooOld),
            _ if accepted.contains(&seq) => Err(WireError::Replayed),
            _ => {
                accepted.insert(seq);
                Ok(())
            }
        }
    }

    fn explore<const W: u32>(numbers: u64, depth: usize) -> u64 {
        let mut runs = 0;
        let mut stack = vec![(SeqWindow::<W>::new(), BTreeSet::new(), 0usize)];
        while let Some((window, accepted, at)) = stack.pop() {
            if at == depth {
                runs += 1;
                continue;
            }
            for seq in 1..=numbers {
                let mut w = window;
                let mut t = accepted.clone();
                let before = w;
                let expected = oracle(&mut t, u64::from(W), seq);
                assert_eq!(w.check(seq), expected);
                assert_eq!(w.accept(seq), expected);
                assert!(expected.is_ok() || w == before);
                check_ack::<W>(&w, &t);
                stack.push((w, t, at + 1));
            }
        }
        runs
    }

    fn check_ack<const W: u32>(w: &SeqWindow<W>, accepted: &BTreeSet<u64>) {
        let largest = w.largest();
        for i in 0..u64::from(W - 1).min(64) {
            let bit = w.taken_before() >> i & 1 == 1;
            let wanted = largest <= i + 1 || accepted.contains(&(largest - 1 - i));
            assert_eq!(bit, wanted, "largest {largest}, bit {i}, {accepted:?}");
        }
    }

    #[test]
    fn small_windows_agree_with_a_set_on_every_order() {
        assert_eq!(explore::<1>(6, 6), 6u64.pow(6));
        assert_eq!(explore::<2>(6, 6), 6u64.pow(6));
        assert_eq!(explore::<3>(7, 6), 7u64.pow(6));
        assert_eq!(explore::<5>(8, 6), 8u64.pow(6));
    }

    #[test]
    fn the_full_width_agrees_with_a_set_at_its_edges() {
        for gap in [
            0u64,
            1,
            63,
            64,
            65,
            126,
            127,
            128,
            129,
            1 << 40,
            (1 << 48) - 2,
        ] {
            let mut w = SeqWindow::<128>::new();
            let mut t = BTreeSet::new();
            for seq in [
                1,
                1 + gap,
                1,
                2,
                1 + gap,
                gap.max(1),
                gap.saturating_sub(126).max(1),
            ] {
                assert_eq!(
                    w.accept(seq),
                    oracle(&mut t, 128, seq),
                    "gap {gap}, seq {seq}"
                );
            }
        }
        let mut w = SeqWindow::<128>::new();
        assert_eq!(w.accept(u64::MAX), Ok(()));
        assert_eq!(w.accept(u64::MAX), Err(WireError::Replayed));
        assert_eq!(w.accept(0), Err(WireError::TooOld));
    }

    #[test]
    fn a_frame_of_another_session_is_rejected_and_changes_nothing() {
        let mut header = Header::new(7, 1, 10, 3);
        let mut w = ReplayWindow::new(10, 3);
        assert_eq!(w.accept(&header), Ok(()));
        let before = w;
        header.seq = 2;
        header.session = 4;
        assert_eq!(w.accept(&header), Err(WireError::OtherSession));
        header.session = 3;
        header.incarnation = 11;
        assert_eq!(w.accept(&header), Err(WireError::OtherSession));
        assert_eq!(w, before);
    }
}

//! Sequence numbers, acks, round-trip estimation and loss detection on one link.
//!
//! The scheme resembles QUIC's: every frame has a new number, and an ack has the largest number
//! received and a bitmap of the 64 before it.
//!
//! Only frames that request an ack make one due, so acks never trigger acks. The receiver sends the
//! ack after 25 ms, after 3 ms on a gap, or after 32 such frames, and piggybacks it on any earlier
//! frame. spec: link-7
//!
//! At most [`MAX_IN_FLIGHT`] (64) such frames await an ack. While that window is full, the link
//! sends no further rows from the dirty log.
//!
//! A frame is lost when a frame at least [`LOSS_GAP_FRAMES`] (3) numbers later is acknowledged
//! first, or after the retransmission timeout of [`Tx::rto_ns`]. Frames themselves are not resent.
//! Their rows are queued again and sent with their current published counts, unless they have since
//! been republished.
// defines: link-8, link-9

use std::collections::VecDeque;

use gabion_rule::Monotonic;
use gabion_wire::Ack;

use crate::frame::{Carried, Plan};
use crate::limits::{ACK_EVERY_FRAMES, LOSS_GAP_FRAMES, MAX_IN_FLIGHT, MS, Tunables};

/// A frame that awaits its ack.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sent {
    pub(crate) seq: u64,
    pub(crate) sent_at: Monotonic,
    /// What must be sent again if the frame is lost.
    pub(crate) carried: Carried,
}

/// How many of the latest frames have their send times kept.
const RING: usize = 8;

/// The sending half.
#[derive(Debug)]
pub(crate) struct Tx {
    /// The number of the next frame. Numbers start at 1, so that 0 can mean none.
    pub(crate) next_seq: u64,
    /// Lower numbers were never sent to this peer, so acks for them are ignored.
    first_seq: u64,
    /// The frames that await an ack, oldest first.
    in_flight: VecDeque<Sent>,
    /// The (sequence number, send time) of the latest frames, with or without an ack request, for
    /// round-trip samples.
    ring: [(u64, Monotonic); RING],
    /// Largest sequence number acknowledged.
    pub(crate) acked: u64,
    /// When `acked` last rose.
    pub(crate) acked_at: Monotonic,
    /// The smoothed round trip, 0 until measured, and its mean deviation.
    pub(crate) srtt_ns: u64,
    rttvar_ns: u64,
    /// Consecutive timeouts, each of which doubles the next.
    backoff: u32,
}

/// The outcome of processing an ack.
#[derive(Debug, Default)]
pub(crate) struct Acked {
    /// A round-trip sample, if the ack provided one.
    pub(crate) rtt_ns: Option<u64>,
    /// Whether it refers to a frame that this process sent to this peer.
    pub(crate) ours: bool,
    /// Frames now known to be lost.
    pub(crate) lost: Vec<Sent>,
}

impl Tx {
    pub(crate) fn new(next_seq: u64) -> Tx {
        Tx {
            next_seq: next_seq.max(1),
            first_seq: next_seq.max(1),
            in_flight: VecDeque::new(),
            ring: [(0, Monotonic::ZERO); RING],
            acked: 0,
            acked_at: Monotonic::ZERO,
            srtt_ns: 0,
            rttvar_ns: 0,
            backoff: 0,
        }
    }

    pub(crate) fn may_send(&self) -> bool {
        self.in_flight.len() < MAX_IN_FLIGHT
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    pub(crate) fn is_in_flight(&self, seq: u64) -> bool {
        self.in_flight
            .binary_search_by_key(&seq, |sent| sent.seq)
            .is_ok()
    }

    /// Whether a frame is in flight whose content is not resent if it is lost.
    ///
    /// The link would instead send a new digest list, from which the peer finds what it lacks. Such
    /// content is part of that list, rows that were relayed for another member, or rows that the
    /// peer has asked for (repaired rows).
    pub(crate) fn relists(&self) -> bool {
        self.in_flight.iter().any(|sent| sent.carried.relist)
    }

    pub(crate) fn has_status_in_flight(&self) -> bool {
        self.in_flight.iter().any(|sent| sent.carried.status)
    }

    /// Whether registers from before the position `up_to` of their log are in flight.
    pub(crate) fn has_registers_in_flight(&self, up_to: u64) -> bool {
        let mut cursors = self
            .in_flight
            .iter()
            .map(|sent| sent.carried.register_cursor);
        cursors.any(|cursor| cursor.is_some_and(|cursor| cursor < up_to))
    }

    pub(crate) fn rttvar_ns(&self) -> u64 {
        self.rttvar_ns
    }

    /// The time within which a delivered frame's ack should arrive.
    ///
    /// As in TCP, that is the round trip plus four deviations. The time for which the peer may hold
    /// the ack back is added, and a margin of 1 ms.
    pub(crate) fn ack_within_ns(&self, t: &Tunables) -> u64 {
        self.srtt_ns + 4 * self.rttvar_ns + t.ack_delay_ns + MS
    }

    /// Consecutive timeouts since an ack last made progress.
    pub(crate) fn time_outs(&self) -> u32 {
        self.backoff
    }

    /// The oldest dirty log position in flight.
    pub(crate) fn oldest_range(&self) -> Option<u64> {
        let ranges = self.in_flight.iter().filter_map(|sent| sent.carried.range);
        ranges.map(|(from, _)| from).min()
    }

    /// Whether a dirty log position is in flight.
    pub(crate) fn holds(&self, pos: u64) -> bool {
        let mut ranges = self.in_flight.iter().filter_map(|sent| sent.carried.range);
        ranges.any(|(from, to)| (from..to).contains(&pos))
    }

    /// Records a frame just written under `next_seq`.
    pub(crate) fn sent(&mut self, now: Monotonic, wants_ack: bool, carried: Carried) {
        let seq = self.next_seq;
        self.next_seq += 1;
        self.ring[ring_offset(seq)] = (seq, now);
        if wants_ack {
            self.in_flight.push_back(Sent {
                seq,
                sent_at: now,
                carried,
            });
        }
    }

    /// Removes the frames that an ack covers or shows to be lost, and samples the round trip.
    pub(crate) fn on_ack(&mut self, ack: &Ack, now: Monotonic) -> Acked {
        let mut out = Acked::default();
        // An ack for a number that was never sent to this peer is ignored. It may be meant for an
        // earlier process at this address.
        if ack.largest >= self.next_seq || ack.largest < self.first_seq {
            return out;
        }
        out.ours = true;
        if ack.largest > self.acked {
            self.acked = ack.largest;
            self.acked_at = now;
            self.backoff = 0;
            if let Some(sent_at) = self.sent_at(ack.largest) {
                // The time for which the peer held the ack back is no part of the round trip.
                let delay = u64::from(ack.delay_us) * 1_000;
                let rtt = now.nanos_since(sent_at).saturating_sub(delay).max(1);
                self.measure(rtt);
                out.rtt_ns = Some(rtt);
            }
        }
        self.in_flight.retain(|sent| {
            let arrived = sent.seq == ack.largest || covered(ack, sent.seq);
            let lost = !arrived && sent.seq + LOSS_GAP_FRAMES <= ack.largest;
            if lost {
                out.lost.push(*sent);
            }
            !arrived && !lost
        });
        out
    }

    /// When a frame was sent, if that is still known.
    fn sent_at(&self, seq: u64) -> Option<Monotonic> {
        let (latest, sent_at) = self.ring[ring_offset(seq)];
        if latest == seq {
            return Some(sent_at);
        }
        let index = self.in_flight.binary_search_by_key(&seq, |sent| sent.seq);
        Some(self.in_flight[index.ok()?].sent_at)
    }

    /// Updates the estimates as TCP does: a sample weighs 1/8 in the round trip, and 1/4 in its
    /// deviation.
    fn measure(&mut self, rtt: u64) {
        if self.srtt_ns == 0 {
            self.srtt_ns = rtt;
            self.rttvar_ns = rtt / 2;
        } else {
            self.rttvar_ns = (3 * self.rttvar_ns + self.srtt_ns.abs_diff(rtt)) / 4;
            self.srtt_ns = (7 * self.srtt_ns + rtt) / 8;
        }
    }

    /// The retransmission timeout: the smoothed round trip plus four deviations plus the ack delay,
    /// clamped to between 60 ms and 1 s. It is 240 ms before the first sample, and doubles with
    /// each timeout until an ack arrives, but never exceeds 1 s. These figures are the defaults.
    pub(crate) fn rto_ns(&self, t: &Tunables) -> u64 {
        let base = match self.srtt_ns {
            0 => 4 * t.rto_min_ns,
            _ => self.ack_within_ns(t).max(t.rto_min_ns),
        };
        base.saturating_mul(1 << self.backoff.min(16))
            .min(t.rto_max_ns)
    }

    /// When the oldest frame in flight counts as lost.
    pub(crate) fn deadline(&self, t: &Tunables) -> Option<Monotonic> {
        self.in_flight
            .front()
            .map(|sent| sent.sent_at + self.rto_ns(t))
    }

    /// Removes and returns the frames that have timed out, and backs off if there are any.
    pub(crate) fn on_time(&mut self, t: &Tunables, now: Monotonic) -> Vec<Sent> {
        let rto = self.rto_ns(t);
        let mut lost = Vec::new();
        while let Some(oldest) = self.in_flight.front()
            && oldest.sent_at + rto <= now
        {
            lost.extend(self.in_flight.pop_front());
        }
        if !lost.is_empty() {
            self.backoff = (self.backoff + 1).min(16);
        }
        lost
    }

    /// Discards the frames in flight, because the peer is down or was replaced.
    pub(crate) fn forget(&mut self) {
        self.in_flight.clear();
        self.backoff = 0;
    }

    /// Resets the state for a new peer, which has acknowledged nothing yet.
    pub(crate) fn restart(&mut self) {
        self.forget();
        self.first_seq = self.next_seq;
        self.acked = 0;
        self.acked_at = Monotonic::ZERO;
    }
}

fn ring_offset(seq: u64) -> usize {
    usize::try_from(seq % RING as u64).unwrap_or(0)
}

/// Whether an ack's bitmap has a frame. Bit 0 stands for the one before the largest, so the
/// largest 10 with the bitmap `0b101` covers frames 9 and 7.
fn covered(ack: &Ack, seq: u64) -> bool {
    match ack.largest.checked_sub(seq + 1) {
        Some(i) if i < 64 => (ack.before >> i) & 1 == 1,
        _ => false,
    }
}

/// The receiving half, which schedules acks.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rx {
    /// Frames that requested an ack and have not had one.
    pending: u32,
    /// When the ack for those frames must go out.
    due_at: Option<Monotonic>,
    /// Whether any frame has arrived since the last ack.
    fresh: bool,
    /// When the frame with the `largest` sequence number arrived.
    largest_at: Monotonic,
    largest: u64,
    /// When a frame last arrived out of sequence.
    gap_at: Option<Monotonic>,
}

impl Rx {
    /// Records a frame, and schedules an ack if it wants one.
    pub(crate) fn received(&mut self, seq: u64, wants_ack: bool, now: Monotonic, t: &Tunables) {
        // A frame that comes late or twice counts as a gap too, but the very first frame does not.
        let gap = self.largest > 0 && seq != self.largest + 1;
        if gap {
            self.gap_at = Some(now);
        }
        if seq > self.largest {
            self.largest = seq;
            self.largest_at = now;
        }
        self.fresh = true;
        if wants_ack {
            self.pending += 1;
            // A gap is reported sooner, so that the lost frame is resent sooner.
            let wait = if gap {
                t.ack_delay_ns / 8
            } else {
                t.ack_delay_ns
            };
            let due = now + wait;
            self.due_at = Some(self.due_at.map_or(due, |d| d.min(due)));
        }
    }

    /// When an ack must be sent. It is 0, which means at once, after `ACK_EVERY_FRAMES` frames, so
    /// that the sender's window of twice as many does not fill.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        if self.pending >= ACK_EVERY_FRAMES {
            return Some(Monotonic::ZERO);
        }
        self.due_at
    }

    /// Whether a frame arrived out of sequence in the last `within_ns`.
    pub(crate) fn gap_within(&self, now: Monotonic, within_ns: u64) -> bool {
        self.gap_at
            .is_some_and(|gap_at| now.nanos_since(gap_at) <= within_ns)
    }

    /// Whether a planned frame gets an ack: if one is due, or can be piggybacked.
    pub(crate) fn adds_ack(&self, plan: &Plan, now: Monotonic) -> bool {
        // Frames that requested no ack get one in the next keepalive, as a round-trip sample.
        let may_piggyback = if plan.keepalive {
            self.fresh
        } else {
            self.pending > 0
        };
        self.is_due(now) || (may_piggyback && !plan.is_empty())
    }

    pub(crate) fn is_due(&self, now: Monotonic) -> bool {
        self.deadline().is_some_and(|d| d <= now)
    }

    /// Time since the frame with the largest number arrived, microseconds.
    pub(crate) fn delay_us(&self, now: Monotonic) -> u32 {
        let us = now.nanos_since(self.largest_at) / 1_000;
        u32::try_from(us).unwrap_or(u32::MAX)
    }

    /// Records that an ack was sent.
    pub(crate) fn acked(&mut self) {
        self.pending = 0;
        self.due_at = None;
        self.fresh = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ns: u64) -> Monotonic {
        Monotonic::from_nanos(ns)
    }

    fn ack(largest: u64, missing: &[u64]) -> Ack {
        let mut before = u64::MAX;
        missing
            .iter()
            .for_each(|m| before &= !(1 << (largest - 1 - m)));
        Ack {
            largest,
            before,
            delay_us: 0,
        }
    }

    #[test]
    fn a_gap_of_three_is_a_loss_and_a_reordering_is_not() {
        let mut tx = Tx::new(1);
        for i in 0..6u64 {
            let range = Some((i, i + 1));
            let carried = Carried {
                range,
                ..Carried::default()
            };
            tx.sent(at(i), true, carried);
        }
        assert!(tx.on_ack(&ack(4, &[2, 3]), at(10)).lost.is_empty());
        assert_eq!(tx.in_flight(), 4);
        let lost = tx.on_ack(&ack(5, &[2]), at(11)).lost;
        assert_eq!(
            lost.iter()
                .map(|s| (s.seq, s.carried.range))
                .collect::<Vec<_>>(),
            [(2, Some((1, 2)))]
        );
        assert_eq!(tx.in_flight(), 1);
    }

    #[test]
    fn an_ack_of_what_was_never_sent_changes_nothing() {
        let mut tx = Tx::new(1);
        tx.sent(at(0), true, Carried::default());
        assert!(tx.on_ack(&ack(9, &[]), at(5)).rtt_ns.is_none());
        assert_eq!((tx.in_flight(), tx.acked), (1, 0));
    }

    #[test]
    fn time_outs_back_off_and_an_ack_ends_the_back_off() {
        let t = Tunables::default();
        let mut tx = Tx::new(1);
        let mut now = Monotonic::ZERO;
        let mut waits = Vec::new();
        for _ in 0..5 {
            tx.sent(now, true, Carried::default());
            let due = tx.deadline(&t).unwrap();
            assert!(tx.on_time(&t, due - 1).is_empty());
            assert_eq!(tx.on_time(&t, due).len(), 1);
            waits.push(due - now);
            now = due;
        }
        assert!(
            waits
                .windows(2)
                .all(|w| w[1] == (2 * w[0]).min(t.rto_max_ns)),
            "{waits:?}"
        );
        tx.sent(now, true, Carried::default());
        assert_eq!(tx.on_ack(&ack(6, &[]), now + 40_000).rtt_ns, Some(40_000));
        tx.sent(now, true, Carried::default());
        assert_eq!(tx.deadline(&t).unwrap() - now, t.rto_min_ns);
    }

    #[test]
    fn acks_are_owed_to_frames_that_want_one_only() {
        let t = Tunables::default();
        let mut rx = Rx::default();
        rx.received(1, false, at(5), &t);
        assert_eq!(rx.deadline(), None);
        rx.received(2, true, at(5), &t);
        assert_eq!(rx.deadline(), Some(at(5) + t.ack_delay_ns));
        (3..34).for_each(|seq| rx.received(seq, true, at(5), &t));
        assert!(rx.is_due(at(5)));
        rx.acked();
        assert_eq!(rx.deadline(), None);
        rx.received(36, true, at(5), &t);
        assert_eq!(rx.deadline(), Some(at(5) + t.ack_delay_ns / 8));
    }
}

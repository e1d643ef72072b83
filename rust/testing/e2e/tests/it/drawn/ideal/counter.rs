//! What one key has used under one limiter, and whether it is banned.

use std::iter::Sum;
use std::ops::{Add, AddAssign};

use crate::drawn::policy::{Rule, Term};
use crate::drawn::scenario::{Client, Standing};

/// The values that the specification allows for a count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::drawn) struct Span {
    pub(in crate::drawn) least: u64,
    pub(in crate::drawn) most: u64,
}

impl Span {
    pub(super) fn exactly(count: u64) -> Self {
        Span {
            least: count,
            most: count,
        }
    }

    pub(super) fn up_to(most: u64) -> Self {
        Span { least: 0, most }
    }

    pub(in crate::drawn) fn contains(self, count: u64) -> bool {
        (self.least..=self.most).contains(&count)
    }

    /// Whether it is above `limit`; `None` if it can be on either side.
    pub(super) fn exceeds(self, limit: u64) -> Option<bool> {
        match (self.least > limit, self.most > limit) {
            (true, _) => Some(true),
            (_, false) => Some(false),
            _ => None,
        }
    }
}

impl Add for Span {
    type Output = Span;

    fn add(self, other: Span) -> Span {
        Span {
            least: self.least + other.least,
            most: self.most + other.most,
        }
    }
}

impl AddAssign for Span {
    fn add_assign(&mut self, other: Span) {
        *self = *self + other;
    }
}

impl Sum for Span {
    fn sum<I: Iterator<Item = Span>>(spans: I) -> Span {
        spans.fold(Span::default(), Span::add)
    }
}

#[derive(Clone, Debug, Default)]
pub(in crate::drawn) struct Counter {
    /// A client that has this key.
    pub(in crate::drawn) client: Client,
    /// The hits of each day, by its number from 1970.
    pub(super) days: Vec<(u64, Span)>,
    /// The key's limit when it was last charged.
    pub(super) charged_under: Option<u64>,
    /// Hits that took the place of an equal reservation, so that nothing showed their arrival.
    pub(super) unseen: u64,
    /// Attempts under an exact rule with `charge` that gabiond may still hold.
    pub(super) lingering: u64,
    /// Hits that nginx has charged and given back. A peer may have had them for a while.
    pub(in crate::drawn) refunded: u64,
    pub(in crate::drawn) strikes: Span,
    /// The ban that the rule has given.
    pub(super) ban: Option<Term>,
    /// What operators have given, the latest last.
    pub(super) by_hand: Vec<(Standing, Term)>,
}

/// The day of the month, from 1, of a day that is numbered from 1970.
pub(in crate::drawn) fn day_of_month(mut day: u64) -> u64 {
    for year in 1970.. {
        let february = if year % 4 == 0 { 29 } else { 28 }; // right until 2100
        for length in [31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31] {
            if day < length {
                return day + 1;
            }
            day -= length;
        }
    }
    unreachable!()
}

/// What still counts today of the hits of `day`.
fn counted(rule: &Rule, day: u64, hits: Span, today: u64) -> Span {
    let age = today - day;
    let is_counted = match rule.window.as_deref() {
        // The generator's buckets refill by less than one hit in a run.
        _ if rule.burst.is_some() => true,
        Some("calendar_month") => age < day_of_month(today),
        Some(_) if rule.bucket.is_none() => day / 2 == today / 2,
        Some(_) => match rule.sliding.as_deref() {
            Some("strict") => age <= 2,
            // Just after midnight, nearly all of the oldest bucket is inside the window.
            Some("weighted") if age == 2 => {
                return Span {
                    least: hits.least * 49 / 50,
                    most: hits.most.saturating_sub(1),
                };
            }
            _ => age < 2,
        },
        None => day / rule.period_days() == today / rule.period_days(),
    };
    if is_counted { hits } else { Span::default() }
}

impl Counter {
    pub(super) fn charged(&self, rule: &Rule, today: u64) -> Span {
        let days = self.days.iter();
        days.map(|&(day, hits)| counted(rule, day, hits, today))
            .sum()
    }

    pub(super) fn charge(&mut self, hits: Span, today: u64) {
        match self.days.last_mut() {
            Some((day, sum)) if *day == today => *sum += hits,
            _ => self.days.push((today, hits)),
        }
    }

    /// Takes back the latest charge.
    pub(super) fn refund(&mut self, hits: u64) {
        let (_, sum) = self.days.last_mut().unwrap();
        sum.least -= hits;
        sum.most -= hits;
        self.refunded += hits;
    }

    /// The hits that some member may not have received yet.
    pub(super) fn unconfirmed(&self) -> u64 {
        let doubts = self.days.iter().map(|(_, hits)| hits.most - hits.least);
        self.unseen + doubts.sum::<u64>()
    }

    /// Allows members to have forgotten all but `kept` hits.
    pub(super) fn may_forget(&mut self, mut kept: u64) {
        for (_, hits) in &mut self.days {
            hits.least = hits.least.min(kept);
            kept -= hits.least;
        }
    }

    pub(in crate::drawn) fn standing(&self) -> Option<Standing> {
        match self.by_hand.last() {
            Some((standing, _)) => Some(*standing),
            None => self.ban.map(|_| Standing::Ban),
        }
    }

    /// A short night takes less than an hour.
    pub(super) fn pass_night(&mut self, is_short: bool) {
        if !is_short {
            self.ban.take_if(|term| *term == Term::Hour);
            self.by_hand.retain(|(_, term)| *term != Term::Hour);
        }
        self.lingering = 0;
        self.unseen = 0;
        self.refunded = 0;
    }
}
